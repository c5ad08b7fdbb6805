#!/usr/bin/env bash
# Installs the Rust tools that the tests need, where they are missing: rustfmt, clippy and cargo-nextest.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

cargo=${CARGO:-cargo}
for component in fmt:rustfmt clippy:clippy; do
    "$cargo" "${component%:*}" --version >/dev/null 2>&1 || logged "install ${component#*:}" rustup component add "${component#*:}"
done

# This also fails if the installed version is older than .config/nextest.toml requires.
if "$cargo" nextest show-config version >/dev/null 2>&1; then
    record PGLEAP_NEXTEST "$(command -v cargo-nextest || echo "${CARGO_HOME:-$HOME/.cargo}/bin/cargo-nextest")"
else
    directory=$(./cargo_tool.sh nextest)
    record PGLEAP_NEXTEST "$directory/cargo-nextest"
fi
