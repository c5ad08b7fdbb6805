#!/usr/bin/env bash
# Creates a stopped server as a managed service would. pgleap reaches it only over TCP, with TLS and a password. Its
# superuser, rdsadmin, can use only the socket in the data directory, which is for the tests' own purposes.
#
#   instance.sh BIN_DIR LIBRARY DATA_DIR ADDRESS PORT CA_DIR
#
# The master user postgres and the login pgleap have the privileges that the RDS user guide lists. Their passwords are
# MASTER_PASSWORD and LOGIN_PASSWORD. CA_DIR/ca.crt signs the certificate, and is created if necessary.
set -euo pipefail
bin=$1 library=$2 data=$3 address=$4 port=$5 ca=$6
umask 077

"$bin/initdb" --no-sync --encoding UTF8 --locale C.UTF-8 --username rdsadmin --auth trust "$data" >/dev/null
cd "$data"
major=$(cat PG_VERSION)

certificate() { openssl req -x509 -days 30 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 "$@" 2>/dev/null; }
mkdir -p "$ca"
[ -e "$ca/ca.crt" ] || certificate -subj /CN=provider -keyout "$ca/ca.key" -out "$ca/ca.crt"
certificate -subj "/CN=$address" -CA "$ca/ca.crt" -CAkey "$ca/ca.key" -keyout server.key -out server.crt \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$address"

cat >>postgresql.conf <<CONF
listen_addresses = '$address'
port = $port
unix_socket_directories = '$data'
ssl = on
shared_preload_libraries = '$library'
wal_level = logical
max_replication_slots = 20
max_wal_senders = 20
max_worker_processes = 16
max_logical_replication_workers = 8
shared_buffers = 32MB
fsync = off
log_line_prefix = '%m [%p] %q%a@%d '
CONF
cat >pg_hba.conf <<CONF
local     all             pgleap       reject
local     all,replication all          trust
host      all             rdsadmin all reject
host      rdsadmin        all      all reject
hostnossl all             pgleap   all reject
host      all             all      all md5
CONF

"$bin/pg_ctl" --silent -D . -l /dev/null -o '-c listen_addresses=' start
trap '"$bin/pg_ctl" --silent -D . stop' EXIT
run() { "$bin/psql" -Xq -v ON_ERROR_STOP=1 -h "$data" -p "$port" -U rdsadmin "$@"; }
run postgres <<SQL
CREATE ROLE rds_replication;
CREATE ROLE rds_password;
CREATE ROLE rdsrepladmin NOINHERIT REPLICATION;
CREATE ROLE rdstopmgr LOGIN IN ROLE pg_monitor;
CREATE ROLE rds_superuser;
GRANT pg_monitor, pg_signal_backend, rds_replication, rds_password TO rds_superuser WITH ADMIN OPTION;
$( ((major < 15)) || echo 'GRANT pg_checkpoint TO rds_superuser; GRANT SET ON PARAMETER session_replication_role TO rds_superuser;')
$( ((major < 16)) || echo 'GRANT pg_create_subscription TO rds_superuser WITH ADMIN OPTION;')
CREATE ROLE postgres LOGIN CREATEROLE CREATEDB PASSWORD '${MASTER_PASSWORD:-master-secret}';
GRANT rds_superuser TO postgres WITH ADMIN OPTION;
-- The attribute stands for the membership in rds_replication.
CREATE ROLE pgleap LOGIN CREATEROLE CREATEDB REPLICATION PASSWORD '${LOGIN_PASSWORD:-login-secret}'
  IN ROLE rds_superuser, rds_replication, postgres;
ALTER DATABASE postgres OWNER TO postgres;
ALTER DATABASE template1 OWNER TO postgres;
ALTER DATABASE template0 ALLOW_CONNECTIONS true;
CREATE DATABASE rdsadmin;
SQL

functions=(
    'pg_replication_origin_advance(text, pg_lsn) RETURNS void'
    'pg_replication_origin_progress(text, boolean) RETURNS pg_lsn'
    'pg_show_replication_origin_status() RETURNS TABLE (local_id oid, external_id text, remote_lsn pg_lsn, local_lsn pg_lsn)'
)
privileges() {
    for function in "${functions[@]}"; do
        name=${function%%(*}
        # Older functions test for a superuser themselves.
        ((major >= 14)) || echo "ALTER FUNCTION $name RENAME TO ${name}_of_provider;
          CREATE FUNCTION pg_catalog.$function STRICT SECURITY DEFINER LANGUAGE internal AS '$name';
          REVOKE ALL ON FUNCTION $name FROM PUBLIC;"
        echo "GRANT EXECUTE ON FUNCTION $name TO rds_superuser;"
    done
    ((major >= 15)) || echo 'ALTER SCHEMA public OWNER TO postgres;'
}
for database in template0 template1 postgres; do privileges | run $database; done
run -c 'ALTER DATABASE template0 ALLOW_CONNECTIONS false' postgres
