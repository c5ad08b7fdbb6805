#!/usr/bin/env bash
# Installs moto, which imitates the API of RDS, into its own Python virtual environment below $PGLEAP_CACHE. An existing
# environment is kept; delete its directory to have it recreated.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

version=5.2.7
cache=$(cache_dir)
tree=$cache/moto-$version

exec 9>"$cache/.lock-moto"
flock 9
if [ ! -e "$tree/complete" ]; then
    say "installing moto $version"
    ./packages.sh python3-venv
    # A virtual environment cannot be moved, so it is created in place.
    rm -rf "$tree"
    logged 'create a Python environment' /usr/bin/python3 -m venv "$tree"
    logged 'install moto' "$tree/bin/pip" --disable-pip-version-check --no-input install "moto[rds]==$version"
    "$tree/bin/pip" --disable-pip-version-check freeze >"$tree/.complete"
    mv "$tree/.complete" "$tree/complete"
fi
record PGLEAP_MOTO_PYTHON "$tree/bin/python"
