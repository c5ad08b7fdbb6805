# shellcheck shell=bash
# Shared by the scripts in this directory; sourced, never run.

say() { printf '%s\n' "setup: $*" >&2; }
die() {
    say "$*"
    exit 1
}

# Without this, `set -e` ends a script silently if the failed command prints nothing.
set -E
trap 'say "${BASH_SOURCE[0]##*/}, line $LINENO: exit code $? from: $BASH_COMMAND"' ERR

# logged ACTION COMMAND...: run a verbose command silently. If it fails, print the end of its output and exit.
logged() {
    local action=$1 output status=0
    shift
    output=$("$@" 2>&1) || status=$?
    if [ $status -ne 0 ]; then
        tail -n 40 <<<"$output" >&2
        die "could not $action (exit code $status)"
    fi
}

# Run a command as root, through sudo if necessary.
as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        die "root is required, but sudo is not installed: $*"
    fi
}

# Print the cache directory for builds and downloads, and create it if necessary.
cache_dir() {
    local cache
    if [ "$(id -u)" -eq 0 ]; then
        cache=${PGLEAP_CACHE:-/var/cache/pgleap}
    else
        cache=${PGLEAP_CACHE:-$HOME/.cache/pgleap}
    fi
    mkdir -p "$cache"
    # The servers run as another user, and `mktemp -d` creates a private directory.
    [ ! -O "$cache" ] || chmod go+rx "$cache"
    (cd "$cache" && pwd)
}

# record NAME VALUE: set a variable in target/pg.env, where the tests look up what the set-up has installed.
record() (
    cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
    mkdir -p target
    exec 9>target/pg.env.lock
    flock 9
    touch target/pg.env
    { sed "/^$1=/d" target/pg.env && echo "$1=$2"; } >target/pg.env.new
    chmod 644 target/pg.env.new
    mv target/pg.env.new target/pg.env
)

# One field of /etc/os-release, empty if absent.
os_release() (
    # shellcheck source=/dev/null
    . /etc/os-release
    eval "printf '%s\n' \"\${$1:-}\""
)

require_debian() {
    [ "$(os_release ID)" = debian ] || die "only Debian is supported ($1)"
}

# mirror main|security: the address of the Debian mirror that this machine uses.
mirror() {
    local codename want path
    codename=$(os_release VERSION_CODENAME)
    case $1 in
        main) want="^($codename|stable|oldstable)\$" path='/debian/?$' ;;
        security) want="^($codename|stable|oldstable)-security\$" path='/debian-security/?$' ;;
        *) die "mirror: expected main or security, not '$1'" ;;
    esac
    # A third-party repository can have the same suite name. The path of the address distinguishes them, and so does
    # the origin, which apt knows once it has fetched the index.
    # shellcheck disable=SC2016 # apt expands these
    apt-get indextargets --format '$(REPO_URI) $(RELEASE) $(COMPONENT) $(ORIGIN)' 'Created-By: Packages' |
        awk -v want="$want" -v path="$path" '
            $2 ~ want && $3 == "main" && $4 == "Debian" { found = $1; exit }
            $2 ~ want && $3 == "main" && $1 ~ path && !guess { guess = $1 }
            END { if (found) print found; else if (guess) print guess }' |
        grep . || die "no source of Debian's $1 suite for '$codename' among this machine's apt sources"
}

# apt_root DIR ADDRESS SUITES: create an apt root with only these suites in DIR, for `apt-get -c DIR/apt.conf`. The
# machine's own apt and dpkg state is not changed.
apt_root() {
    local apt=$1 address=$2 suites=$3 suite keyring option
    mkdir -p "$apt"/{lists,archives}/partial "$apt/log"
    touch "$apt/status"

    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    if [ -r $keyring ]; then
        option="[signed-by=$keyring] "
    fi
    for suite in $suites; do
        echo "deb ${option-}$address $suite main"
    done >"$apt/sources.list"
    # Read after the machine's own configuration, so that settings such as its proxy still apply.
    cat >"$apt/apt.conf" <<CONF
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear DPkg::Pre-Invoke;
#clear DPkg::Post-Invoke;
#clear DPkg::Pre-Install-Pkgs;
Dir::State "$apt";
Dir::State::lists "$apt/lists";
Dir::State::status "$apt/status";
Dir::State::extended_states "$apt/extended_states";
Dir::Cache "$apt";
Dir::Cache::archives "$apt/archives";
Dir::Log "$apt/log";
Dir::Etc::sourcelist "$apt/sources.list";
Dir::Etc::sourceparts "/dev/null";
Dir::Etc::preferences "/dev/null";
Dir::Etc::preferencesparts "/dev/null";
APT::Sandbox::User "$(id -un)";
APT::Default-Release "";
Acquire::Languages "none";
Acquire::Retries "3";
CONF
}

# unpack_suite WORK: unpack the packages in WORK/apt/archives into WORK/tree, and list them in WORK/packages.
unpack_suite() {
    local work=$1 package
    for package in "$work"/apt/archives/*.deb; do
        dpkg -x "$package" "$work/tree"
        basename "$package" .deb
    done | sort >"$work/packages"
    rm -rf "$work/tree/usr/share/"{doc,man,lintian,locale}
}

# patch_programs WORK TREE PROGRAM...: make binaries below WORK/tree, which will be moved to TREE, use the loader and the
# libraries of their own suite.
patch_programs() {
    local work=$1 tree=$2 multiarch patch loader glibc machine package program
    shift 2
    # Libraries are searched below the tree (RPATH, because only that is inherited by libraries loaded at run time). A glibc
    # newer than the machine's needs its own loader; with an older one the machine's is used, and the tree's must not be found.
    multiarch=$(cd "$work/tree/usr/lib" && printf '%s\n' *-linux-gnu* | head -n 1)
    patch=(--force-rpath --set-rpath "$tree/usr/lib/$multiarch:$tree/lib/$multiarch")
    loader=$(find "$work/tree" -path "*/$multiarch/ld-linux*" | head -n 1)
    if [ -n "$loader" ]; then
        glibc=$(sed -nE 's/^libc6_([0-9]+\.[0-9]+).*/\1/p' "$work/packages")
        machine=$(getconf GNU_LIBC_VERSION | awk '{ print $2 }')
        if dpkg --compare-versions "$glibc" gt "$machine"; then
            patch+=(--set-interpreter "$tree${loader#"$work/tree"}")
        else
            for package in "$work"/apt/archives/{libc6,libgcc-s1,libstdc++6}_*.deb; do
                dpkg --fsys-tarfile "$package" | tar -t | grep -E '\.so[.0-9]*$' | (cd "$work/tree" && xargs -r rm -f)
            done
        fi
    fi
    for program in "$@"; do
        if [ "$(head -c 4 "$program" | tail -c 3)" = ELF ]; then
            patchelf "${patch[@]}" "$program"
        fi
    done
}
