#!/usr/bin/env bash
# Builds the packages from the binaries that cargo has built.
#
#   packaging/build.sh deb|rpm [REVISION]    into target/packages; PROFILE names cargo's profile (default release)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
kind=${1:?usage: build.sh deb|rpm [REVISION]}
revision=${2:-1}
profile=${PROFILE:-release}
# cargo-deb uses it to find the dependencies.
[ "$kind" != deb ] || command -v dpkg-shlibdeps >/dev/null || tests/setup/packages.sh dpkg-dev
tools=$(tests/setup/cargo_tool.sh "$kind")
PATH=$tools:$PATH
# The binary generates its manual pages and shell completions.
built=target/$profile/pgleap
[ "$profile" != dev ] || built=target/debug/pgleap
share=target/packages/share
rm -rf "$share"
mkdir -p "$share"
"$built" manual "$share/man"
for shell in bash zsh fish; do
    "$built" completions "$shell" >"$share/pgleap.$shell"
done
for crate in agent cli; do
    case $kind in
        deb)
            # Debug binaries are large, so prefer speed to compression.
            options=(--deb-revision "$revision" --output target/packages/)
            [ "$profile" = release ] || options+=(--fast --no-strip --quiet)
            cargo-deb deb --manifest-path "$crate/Cargo.toml" --profile "$profile" --no-build "${options[@]}"
            ;;
        rpm)
            options=(--set-metadata "release = \"$revision\"" --output target/packages/)
            [ "$profile" = release ] || options+=(--payload-compress none)
            cargo-generate-rpm generate-rpm --package "$crate" --profile "$profile" "${options[@]}"
            ;;
        *)
            echo "build.sh: expected deb or rpm, not '$kind'" >&2
            exit 2
            ;;
    esac
done
