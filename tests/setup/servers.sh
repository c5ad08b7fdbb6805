#!/usr/bin/env bash
# Installs the servers that fleets consist of, and an ordinary user to run them. Their locations go into target/pg.env.
#
#   servers.sh NAME...    patroni, moto, newest-pgbouncer, vip-manager, or a PostgreSQL version as postgres.sh names it
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

./packages.sh

# PostgreSQL refuses to run as root; the harness then runs it as this user.
user=pgleap-test
if [ "$(id -u)" -eq 0 ]; then
    if ! id -u $user >/dev/null 2>&1; then
        say "creating the user $user"
        useradd --system --user-group --create-home --home-dir "/var/lib/$user" --shell /usr/sbin/nologin "$user"
    fi
    as_user() { runuser -u "$user" -- "$@"; }
else
    user=$(id -un)
    as_user() { "$@"; }
fi
record PGLEAP_USER "$user"

# provide NAME VALUE PROGRAM: record the value after checking that the user can run the program.
provide() {
    as_user "$3" --version >/dev/null || die "user $user cannot run $3"
    record "$1" "$2"
}

for spec in "$@"; do
    name=${spec^^}
    if [ "$spec" = patroni ]; then
        ./packages.sh etcd-server
        bin=$(./python.sh patroni)
        provide PGLEAP_PATRONI_BIN "$bin" "$bin/patroni"
    elif [ "$spec" = moto ]; then
        bin=$(./python.sh moto)
        provide PGLEAP_MOTO_PYTHON "$bin/python" "$bin/python"
    elif [ "$spec" = newest-pgbouncer ]; then
        program=$(./newest.sh /usr/sbin/pgbouncer)
        provide PGLEAP_NEWEST_PGBOUNCER "$program" "$program"
    elif [ "$spec" = vip-manager ]; then
        program=$(./newest.sh /usr/bin/vip-manager vip-manager2)
        provide PGLEAP_VIP_MANAGER "$program" "$program"
    elif bin=$(./postgres.sh "$spec"); then
        # The harness calls 9.6 major 9.
        name=${name%.6}
        provide "PGLEAP_PG${name/-/_}_BIN" "$bin" "$bin/postgres"
    elif [[ $spec =~ ^(9.6|10|11|12|14|17-older|19)$ ]]; then
        # No stable Debian suite has these.
        say "could not install PostgreSQL $spec: the tests that need it will be skipped"
    else
        die "could not install PostgreSQL $spec"
    fi
done
