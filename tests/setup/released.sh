#!/usr/bin/env bash
# Builds releases of tests/releases from this repository's history, and caches them.
#
#   released.sh programs    the binaries of each release, linked as target/released/COMMIT
#   released.sh packages    the packages of the last release, in target/packages
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

cache=$(cache_dir)/released
top=$(cd ../.. && pwd)
target=${CARGO_TARGET_DIR:-$top/target}
mkdir -p "$cache" "$target"
work=$(mktemp -d "$target/released.XXXXXX")
trap 'rm -rf "$work"' EXIT

# The releases share one target directory, and so most of their dependencies.
build() {
    local commit=$1
    say "building the binaries of release $commit"
    rm -rf "$work/source"
    mkdir "$work/source"
    # With the timestamps of the commit, cargo would consider the previous release's crates up to date.
    git -C "$top" archive "$commit" | tar x --touch -C "$work/source"
    logged "build release $commit" env -C "$work/source" CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_TARGET_DIR="$work/target" \
        "${CARGO:-cargo}" build --locked --workspace --exclude pgleap-aws --bin pgleap --bin pgleap-agent
    mkdir -p "$cache/$commit.new"
    cp "$work/target/debug/pgleap" "$work/target/debug/pgleap-agent" "$cache/$commit.new/"
    mv -T "$cache/$commit.new" "$cache/$commit"
}

# With the release's own script and metadata.
package() {
    local commit=$1
    say "building the packages of release $commit"
    local tree=$work/package
    mkdir -p "$tree/target/debug"
    git -C "$top" archive "$commit" | tar x -C "$tree"
    cp "$cache/$commit/pgleap" "$cache/$commit/pgleap-agent" "$tree/target/debug/"
    # No test runs the release's pgleap-aws, but its package needs one.
    cp "$target/debug/pgleap-aws" "$tree/target/debug/"
    logged "package release $commit" env -u CARGO_TARGET_DIR PROFILE=dev "$tree/packaging/build.sh" deb
    mv -T "$tree/target/packages" "$cache/$commit/packages"
}

commits=$(awk '/^[0-9a-f]/ { print $1 }' ../releases)
[ "$1" = programs ] || commits=$(tail -n 1 <<<"$commits")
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

if [ "$1" = packages ] && [ -d "$cache/$commit" ]; then
    exec 9>"$cache/.lock-$commit"
    flock 9
    [ -d "$cache/$commit/packages" ] || package "$commit"
    mkdir -p "$target/packages"
    cp "$cache/$commit/packages"/*.deb "$target/packages/"
    record PGLEAP_RELEASED_PACKAGES "$(dpkg-deb --field "$cache/$commit/packages"/pgleap_*.deb Version)"
fi
