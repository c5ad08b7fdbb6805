#!/usr/bin/env bash
# Adds pglogical to these major versions, which servers.sh has installed. Debian has no package of it for 9.6, so that one is
# built from the source of the package for 15.
#
#   pglogical.sh MAJOR...    9.6, 15 or 18
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

exec 9>"$(cache_dir)/.lock-pglogical"
flock 9
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# from_suite SUITE ARGUMENT...: run apt-get for a suite and its sources, in an empty directory that remains the current one.
from_suite() {
    local apt
    apt=$(mktemp -d -p "$work")
    apt_root "$apt" "$(mirror main)" "$1"
    sed -i 'p; s/^deb /deb-src /' "$apt/sources.list"
    shift
    cd "$apt"
    apt-get -c apt.conf -qq update >&2
    apt-get -c apt.conf -qq "$@" >&2
}

build() {
    # It needs two definitions that came after 9.6.3.
    printf '#define %s\n' 'TupleDescAttr(of, i) ((of)->attrs[i])' 'ReadDirExtended(of, path, level) ReadDir(of, path)' >later.h
    tar xf pglogical_*.orig.tar.gz
    logged 'build pglogical' make -C pglogical-*/ -j "$(nproc)" install PG_CONFIG="$1/pg_config" SCRIPTS_built= \
        COPT="-include $PWD/later.h"
}

for major in "$@"; do
    bin=$(sed -n "s/^PGLEAP_PG${major%.6}_BIN=//p" ../../target/pg.env)
    if [ -z "$bin" ] || [ -e "$bin/../lib/pglogical.so" ]; then continue; fi
    package=postgresql-$major-pglogical tree=${bin%/usr/lib/postgresql/*}
    if [ "$major" = 9.6 ]; then
        say 'building pglogical for PostgreSQL 9.6'
        ./packages.sh gcc libc6-dev make
        (from_suite bookworm source --download-only pglogical && build "$bin")
    elif [ -z "$tree" ]; then
        ./packages.sh "$package"
    else
        say "fetching $package"
        (from_suite "$([ "$major" = 15 ] && echo bookworm || echo forky)" download "$package" && dpkg -x ./*.deb "$tree")
    fi
done
