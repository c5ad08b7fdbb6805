#!/usr/bin/env bash
# Installs programs from PyPI into a virtual environment below $PGLEAP_CACHE, using Debian's python3, and prints the
# directory of its binaries. The environment is kept until its requirements change, or its directory is deleted.
#
#   python.sh patroni
#   python.sh moto      which imitates the API of RDS
#   python.sh linters   ruff and mypy
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

name=${1-}
case $name in
    patroni) requirements=('patroni[etcd3,psycopg2-binary]==4.1.*') ;;
    moto) requirements=('moto[rds]==5.2.7') ;;
    linters) requirements=(mypy==2.5.0 ruff==0.17.8) ;;
    *) die "usage: python.sh patroni|moto|linters" ;;
esac
cache=$(cache_dir)
tree=$cache/$name
stamp=$tree/complete

finished() { [ "$(head -n 1 "$stamp" 2>/dev/null)" = "${requirements[*]}" ]; }

if ! finished; then
    # One installation at a time; a process that waited finds it complete.
    exec 9>"$cache/.lock-$name"
    flock 9
fi
if ! finished; then
    say "installing ${requirements[*]}"
    ./packages.sh python3-venv >&2
    # A virtual environment cannot be moved, so it is created in place. Without the stamp it counts as incomplete.
    rm -rf "$tree"
    logged 'create a Python environment' /usr/bin/python3 -m venv "$tree"
    logged "install $name" "$tree/bin/pip" --disable-pip-version-check --no-input install "${requirements[@]}"
    {
        echo "${requirements[*]}"
        "$tree/bin/pip" --disable-pip-version-check freeze
    } >"$tree/.complete"
    mv "$tree/.complete" "$stamp"
fi
echo "$tree/bin"
