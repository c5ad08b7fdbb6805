#!/usr/bin/env bash
# Installs a program from Debian's newest suite, next to the machine's own, and prints the path of its binary.
#
#   newest.sh /usr/sbin/pgbouncer [PACKAGE]    by default, the package has the name of the program
#
# As with postgres.sh, the machine's apt and dpkg state is not changed. An existing tree is kept; delete its directory to
# fetch the suite's current version.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

path=${1:?usage: newest.sh PATH [PACKAGE]}
package=${2:-${path##*/}}
recipe=1 # of the tree below; raise it to have it built again
suite=forky
cache=$(cache_dir)
tree=$cache/$package-$suite
program=$tree$path
stamp=$tree/complete

# One installation at a time; a process that waited finds it complete.
exec 9>"$cache/.lock-$package"
flock 9
if [ "$(head -n 1 "$stamp" 2>/dev/null)" = "recipe $recipe" ]; then
    echo "$program"
    exit
fi

require_debian "$package is taken from $suite"
say "fetching $package from $suite"
rm -rf "$cache/.new-$package".* # what a killed run left
work=$(mktemp -d "$cache/.new-$package.XXXXXX")
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
mkdir "$work/tree"
address=$(mirror main)
apt_root "$work/apt" "$address" "$suite"
in_suite() { apt-get -c "$work/apt/apt.conf" -qq "$@" >&2; }
in_suite update
in_suite install -y --no-install-recommends --download-only "$package"
unpack_suite "$work"
patch_programs "$work" "$tree" "$work/tree$path"

# The patched paths refer to the final location, so the binary can be tested only there.
rm -rf "$tree"
mv -T "$work/tree" "$tree"
"$program" --version >/dev/null 2>&1 || die "could not run $program"
{
    echo "recipe $recipe"
    cat "$work/packages"
} >"$work/complete"
mv "$work/complete" "$stamp"
say "$("$program" --version 2>/dev/null | sed -n 1p) is $program"
echo "$program"
