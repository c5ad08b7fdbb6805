#!/usr/bin/env bash
# Installs what the scenarios on real hosts need: the tools for Debian systemd containers, Ansible,
# pgleap's packages, and one root file system with the software of a database host, over which each host mounts an overlay.
# Run it after the build. An existing root is kept; delete it to have it created again.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

recipe=4 # Increase it to have the root file system recreated.
require_debian 'its hosts are Debian systemd containers'
if [ "$(id -u)" -ne 0 ]; then
    say 'containers require root: the tests on real hosts will be skipped'
    exit
fi

./packages.sh mmdebstrap systemd-container openssh-client iproute2
./ansible.sh >/dev/null
# That of Debian 12 does not know PostgreSQL 18.
pgbackrest=$(./newest.sh /usr/bin/pgbackrest)
record PGLEAP_NEWEST_PGBACKREST "$pgbackrest"

# mmdebstrap passes the number of a pipe to dash, which accepts only 0 to 9. The jobserver of make and the lock below would push it past that.
without_inherited_descriptors() (
    for descriptor in "/proc/$BASHPID/fd"/*; do
        descriptor=${descriptor##*/}
        [ "$descriptor" -le 2 ] || exec {descriptor}>&-
    done
    exec "$@"
)

cache=$(cache_dir)
root=$cache/host-bookworm
stamp=$root.complete
exec 9>"$cache/.lock-host"
flock 9
if [ "$(cat "$stamp" 2>/dev/null)" != "recipe $recipe" ]; then
    say 'creating the root file system of the hosts (a few minutes)'
    rm -rf "$root" "$stamp" "$cache/.new-host".*
    work=$(mktemp -d "$cache/.new-host.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    address=$(mirror main)
    # python3-apt is what Ansible installs packages with; the rest is what a database host has.
    logged 'create the root file system of the hosts' without_inherited_descriptors \
        mmdebstrap --variant=minbase --aptopt='Acquire::Retries "3"' \
        --include=systemd,systemd-sysv,dbus,python3,python3-apt,iproute2,openssh-server,rsync,polkitd,etcd-client,etcd-server,postgresql-15 \
        --include=cron,haproxy,patroni,pgbackrest,pgbouncer,prometheus-postgres-exporter,python3-kazoo \
        --customize-hook='chroot "$1" systemctl disable cron etcd haproxy patroni pgbouncer prometheus-postgres-exporter' \
        --customize-hook='chroot "$1" pg_dropcluster 15 main' \
        bookworm "$work" "$address"
    mv -T "$work" "$root"
    chmod 755 "$root"
    echo "recipe $recipe" >"$stamp"
fi
record PGLEAP_HOST_ROOT "$root"

PROFILE=dev ../../packaging/build.sh deb
