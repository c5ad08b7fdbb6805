#!/usr/bin/env bash
# Looks the dependencies up: for known faults, licenses, and where they come from. What is let through stands in deny.toml, each with its
# reason. Without the network the list of faults that was fetched last counts; where there is none, that part is left out, and said.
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
