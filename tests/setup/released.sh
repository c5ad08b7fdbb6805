#!/usr/bin/env bash
# Builds the binaries of the releases in tests/releases from this repository's history, caches them, and links them as
# target/released/COMMIT. Run it after the build, whose dependencies it reuses.
# It also puts the packages of the last release into target/packages.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

cache=$(cache_dir)/released
top=$(cd ../.. && pwd)
target=${CARGO_TARGET_DIR:-$top/target}
work=
trap '[ -z "$work" ] || rm -rf "$work"' EXIT

build() {
    local commit=$1
    say "building the binaries of release $commit"
    work=$(mktemp -d "$target/released.XXXXXX")
    mkdir -p "$work/source" "$work/target/debug/deps"
    git -C "$top" archive "$commit" | tar x -C "$work/source"
    # Hard links suffice for libraries, which cargo replaces. It modifies fingerprints in place, so those are copied.
    cp -a "$target/debug/build" "$target/debug/.fingerprint" "$work/target/debug/" 2>/dev/null || true
    # Cargo compares timestamps, and would consider the workspace's own crates up to date with the older released sources.
    rm -rf "$work"/target/debug/{build,.fingerprint}/pgleap-*
    find "$target/debug/deps" -maxdepth 1 -type f -name '*.*' -print0 2>/dev/null | xargs -0 -r cp -l -t "$work/target/debug/deps"
    logged "build release $commit" env -C "$work/source" CARGO_INCREMENTAL=0 CARGO_TARGET_DIR="$work/target" \
        "${CARGO:-cargo}" build --locked --workspace --exclude pgleap-aws --features tokio/test-util --bin pgleap --bin pgleap-agent
    mkdir -p "$cache/$commit.new"
    cp "$work/target/debug/pgleap" "$work/target/debug/pgleap-agent" "$cache/$commit.new/"
    mv -T "$cache/$commit.new" "$cache/$commit"
    rm -rf "$work"
    work=
}

# With the release's own script and metadata.
package() {
    local commit=$1
    say "building the packages of release $commit"
    work=$(mktemp -d "$target/released.XXXXXX")
    git -C "$top" archive "$commit" | tar x -C "$work"
    mkdir -p "$work/target/debug"
    cp "$cache/$commit/pgleap" "$cache/$commit/pgleap-agent" "$work/target/debug/"
    # No test runs the release's pgleap-aws, but its package needs one.
    cp "$target/debug/pgleap-aws" "$work/target/debug/"
    logged "package release $commit" env -u CARGO_TARGET_DIR PROFILE=dev "$work/packaging/build.sh" deb
    mv -T "$work/target/packages" "$cache/$commit/packages"
}

mkdir -p "$cache" "$target"
commits=$(awk '/^[0-9a-f]/ { print $1 }' ../releases)
for commit in $commits; do
    if [ ! -x "$cache/$commit/pgleap-agent" ] && ! git -C "$top" cat-file -e "$commit^{commit}" 2>/dev/null; then
        say "release $commit is not in the history of this clone, so its test will be skipped; run: git fetch --unshallow"
        continue
    fi
    (
        flock 9
        [ -x "$cache/$commit/pgleap-agent" ] || build "$commit"
    ) 9>"$cache/.lock-$commit"
    mkdir -p "$target/released"
    ln -sfn "$cache/$commit" "$target/released/$commit"
done

if [ -d "$cache/$commit" ]; then
    exec 9>"$cache/.lock-$commit"
    flock 9
    [ -d "$cache/$commit/packages" ] || package "$commit"
    mkdir -p "$target/packages"
    cp "$cache/$commit/packages"/*.deb "$target/packages/"
    record PGLEAP_RELEASED_PACKAGES "$(dpkg-deb --field "$cache/$commit/packages"/pgleap_*.deb Version)"
fi
