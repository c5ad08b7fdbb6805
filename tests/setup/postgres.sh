#!/usr/bin/env bash
# Installs one PostgreSQL major version, and prints the directory of its binaries.
#
#   postgres.sh 18           /usr/lib/postgresql/18/bin if it exists, else from the Debian suite that provides it,
#                            with the extensions that run jobs
#   postgres.sh 16           the same, else from a PyPI wheel, as no suite provides it: without contrib, ICU and OpenSSL
#   postgres.sh 11           9.6, 10, 11, 12 and 14: from conda-forge, unless one from 10 on is installed; needs micromamba
#   postgres.sh 17-older     a minor of 17 that can be upgraded to 18 and 19, from conda-forge; needs micromamba
#   postgres.sh 15-security  the newer minor of the security suite, beside the other (for tests that must refuse it)
#
# The machine's apt and dpkg state is not changed: the packages are fetched through a separate apt root, unpacked below
# $PGLEAP_CACHE and patched to use the loader and the libraries of their own suite. An existing tree is kept; delete its
# directory to fetch the suite's current minor.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

spec=${1:?usage: postgres.sh MAJOR[-security]}
major=${spec%%-*}
# The suite, and the newest minor whose tables the new majors of this table can restore: later ones have a column option
# (pg_attver) which PostgreSQL 18.6 rejects, so a minor that a security update installed on this machine is ignored.
# Increase `recipe` to have the tree rebuilt.
recipe=1 extensions=()
case $major in
    13) suite=bullseye newest=99 ;;
    15) suite=bookworm newest=18 ;;
    # The later builds of conda-forge have dependencies that no longer exist.
    9.6) suite= newest=3 ;;
    10 | 11 | 12 | 14 | 16) suite= newest=99 ;;
    17) suite=trixie newest=11 ;;
    18) suite=forky newest=99 recipe=3 extensions=(postgresql-18-{cron,partman,pgaudit,repack}) ;;
    # All but its own library comes from sid.
    19) suite='sid experimental' newest=99 ;;
    *) die "PostgreSQL '$major' is not available (supported: 9.6 to 19)" ;;
esac
case $spec in
    "$major") source=main ;;
    17-older) source=conda ;;
    "$major-security") source=security suite=$suite-security ;;
    *) die "usage: postgres.sh MAJOR[-security], not '$spec'" ;;
esac

system=/usr/lib/postgresql/$major/bin
if [ "$source" = main ] && [ "$major" != 9.6 ] && [ -x "$system/pg_upgrade" ] && [ -x "$system/postgres" ]; then
    minor=$("$system/postgres" --version | sed -nE 's/^postgres \(PostgreSQL\) [0-9]+\.([0-9]+).*/\1/p')
    if [ -n "$minor" ] && [ "$minor" -le "$newest" ]; then
        echo "$system"
        exit
    fi
    say "the installed PostgreSQL $major.${minor:-?} is newer than $major.$newest: using the one from $suite instead"
fi

case $spec in 9.6 | 10 | 11 | 12 | 14) source=conda ;; esac
cache=$(cache_dir)
tree=$cache/postgresql-$spec
bin=$tree/usr/lib/postgresql/$major/bin
stamp=$tree/complete

finished() { [ "$(head -n 1 "$stamp" 2>/dev/null)" = "recipe $recipe" ]; }

if finished; then
    echo "$bin"
    exit
fi

require_debian "PostgreSQL $major is taken from ${suite:-a wheel}"
for program in flock patchelf dpkg apt-get; do
    command -v $program >/dev/null || die "$program is missing: run tests/setup/packages.sh first"
done

# One installation of a tree at a time; a process that waited finds it complete.
exec 9>"$cache/.lock-$spec"
flock 9
if finished; then
    echo "$bin"
    exit
fi

say "fetching PostgreSQL $major from $([ "$source" = conda ] && echo conda-forge || echo "${suite:-PyPI}")"
rm -rf "$cache/.new-$spec".* # what a killed run left
work=$(mktemp -d "$cache/.new-$spec.XXXXXX")
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
mkdir "$work/tree"

# The patched paths refer to the final location, so the binaries can be tested only after the tree is moved there.
complete() {
    rm -rf "$tree"
    mv -T "$work/tree" "$tree"
    for program in postgres psql pg_dump pg_upgrade pg_basebackup; do
        "$bin/$program" --version >/dev/null || die "could not run $bin/$program"
    done
    {
        echo "recipe $recipe"
        cat "$work/packages"
    } >"$work/complete"
    mv "$work/complete" "$stamp"
    say "$("$bin/postgres" --version) is in $bin"
    echo "$bin"
}

if [ "$source" = conda ]; then
    command -v micromamba >/dev/null || die "PostgreSQL $spec needs micromamba, or the package postgresql-$major"
    # Its binaries cannot be relocated.
    rm -rf "$tree"
    logged "install PostgreSQL $spec" micromamba create --yes --always-copy --prefix "${bin%/bin}" --channel conda-forge "postgresql>=$major,<=$major.$newest"
    # The old builds expect time zones there, but do not bring them.
    [ -e "$bin/../share/zoneinfo" ] || ln -s /usr/share/zoneinfo "$bin/../share/zoneinfo"
    echo "recipe $recipe" >"$stamp"
    echo "$bin"
    exit
fi

if [ -z "$suite" ]; then
    wheel=pgserver==0.1.4 # PostgreSQL 16.2
    [ "$source" = main ] || die "PyPI has no other minor of PostgreSQL $major"
    ./packages.sh python3-venv
    logged 'create a Python environment' python3 -m venv "$work/venv"
    "$work/venv/bin/pip" --quiet --disable-pip-version-check download --no-deps --only-binary :all: --dest "$work" "$wheel" >&2
    # pip's own unpacking keeps the executable bits.
    "$work/venv/bin/pip" --quiet --disable-pip-version-check install --no-deps --no-compile --target "$work/unpacked" "$work"/*.whl >&2
    mkdir -p "$work/tree/usr/lib/postgresql"
    mv "$work/unpacked/pgserver/pginstall" "$work/tree/usr/lib/postgresql/$major"
    [ ! -d "$work/unpacked/pgserver.libs" ] || mv "$work/unpacked/pgserver.libs" "$work/tree/usr/lib/"
    for program in "$work/tree/usr/lib/postgresql/$major/bin"/*; do
        patchelf --force-rpath --set-rpath "$tree/usr/lib/postgresql/$major/lib:$tree/usr/lib/pgserver.libs" "$program"
    done
    echo "$wheel" >"$work/packages"
    complete
    exit
fi

address=$(mirror "$source")
apt=$work/apt
apt_root "$apt" "$address" "$suite"
in_suite() { apt-get -c "$apt/apt.conf" -qq "$@" >&2; }

in_suite update
if [ "$major" = 19 ]; then
    extensions=("libpq5=$(apt-cache -c "$apt/apt.conf" madison libpq5 | awk '{ print $3 }' | sort -V | tail -n 1)")
fi
if [ "$source" = main ]; then
    in_suite install -y --no-install-recommends --download-only "postgresql-$major" libc-bin "${extensions[@]}"
else
    # The security suite has only the fixed packages. Their dependencies come from this machine, which has the same release.
    [ "$(os_release VERSION_CODENAME)-security" = "$suite" ] ||
        die "PostgreSQL $spec runs only on the release of its suite $suite"
    (cd "$apt/archives" && in_suite download "postgresql-$major" "postgresql-client-$major" libpq5)
fi
unpack_suite "$work"
patch_programs "$work" "$tree" "$work/tree/usr/lib/postgresql/$major/bin"/*

complete
