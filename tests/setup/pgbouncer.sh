#!/usr/bin/env bash
# Make the PgBouncer of Debian's newest suite available, beside the one of this machine, and print the program's path on stdout.
#
# As with postgres.sh nothing of the machine's own apt and dpkg changes, and a tree that is there is kept: delete its directory to fetch
# the suite's present version.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

recipe=1 # of the tree below; raise it to have it built again
suite=forky
cache=$(cache_dir)
tree=$cache/pgbouncer-$suite
program=$tree/usr/sbin/pgbouncer
stamp=$tree/complete

# One builder at a time; whoever waited finds it made.
exec 9>"$cache/.lock-pgbouncer"
flock 9
if [ "$(head -n 1 "$stamp" 2>/dev/null)" = "recipe $recipe" ]; then
    echo "$program"
    exit
fi

require_debian "PgBouncer is taken from $suite"
say "fetching PgBouncer from $suite"
rm -rf "$cache/.new-pgbouncer".* # what a killed run left
work=$(mktemp -d "$cache/.new-pgbouncer.XXXXXX")
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
mkdir "$work/tree"
address=$(mirror main)
apt_root "$work/apt" "$address" "$suite"
in_suite() { apt-get -c "$work/apt/apt.conf" -qq "$@" >&2; }
in_suite update
in_suite install -y --no-install-recommends --download-only pgbouncer
unpack_suite "$work"
patch_programs "$work" "$tree" "$work/tree/usr/sbin/pgbouncer"

# The paths patched in are those of its final place, so it can be tried only there.
rm -rf "$tree"
mv -T "$work/tree" "$tree"
"$program" --version >/dev/null || die "$program does not run"
{
    echo "recipe $recipe"
    cat "$work/packages"
} >"$work/complete"
mv "$work/complete" "$stamp"
say "$("$program" --version | head -n 1) is $program"
echo "$program"
