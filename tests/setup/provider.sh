#!/usr/bin/env bash
# Builds the library with which a server imitates a managed service, for each of these installed major versions.
#
#   provider.sh MAJOR...
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

./packages.sh openssl
source=../src/managed/provider.c
cache=$(cache_dir)
directory=$cache/provider-$(cksum <$source | cut -d' ' -f1)
mkdir -p "$directory"
exec 9>"$cache/.lock-provider"
flock 9
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for major in "$@"; do
    bin=$(sed -n "s/^PGLEAP_PG${major}_BIN=//p" ../../target/pg.env)
    if [ -z "$bin" ] || [ -e "$directory/$major.so" ]; then continue; fi
    headers=$("$bin/pg_config" --includedir-server)
    if [ ! -e "$headers/postgres.h" ]; then
        # Installing the package would bring clang and LLVM.
        case $major in
        13) suite=bullseye ;;
        15) suite=bookworm ;;
        17) suite=trixie ;;
        *) suite=forky ;;
        esac
        say "fetching the headers of PostgreSQL $major from $suite"
        apt=$work/$major
        apt_root "$apt" "$(mirror main)" $suite
        apt-get -c "$apt/apt.conf" -qq update >&2
        (cd "$apt" && apt-get -c apt.conf -qq download "postgresql-server-dev-$major" >&2 && dpkg -x ./*.deb .)
        headers=$apt/usr/include/postgresql/$major/server
    fi
    logged "build the library for PostgreSQL $major" cc -shared -fPIC -O -Wall -I "$headers" -o "$directory/new.so" $source
    mv "$directory/new.so" "$directory/$major.so"
done
record PGLEAP_PROVIDER "$directory"
