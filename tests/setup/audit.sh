#!/usr/bin/env bash
# Checks the dependencies' security advisories, licenses and sources against deny.toml. Without a network, it uses the
# advisory database that was fetched last; if there is none, it skips the advisories and says so.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
deny=$(tests/setup/cargo_tool.sh deny)/cargo-deny

"$deny" check --hide-inclusion-graph bans licenses sources
if "$deny" fetch db; then
    "$deny" check --hide-inclusion-graph advisories
elif compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/*/crates" >/dev/null; then
    echo 'the list of known faults cannot be fetched; the last one counts' >&2
    "$deny" --offline check --hide-inclusion-graph advisories
else
    echo 'SKIPPED known faults: their list cannot be fetched, and was not before'
fi
