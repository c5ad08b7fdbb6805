# Sets up one member of the reference fleet as the common installers do: HAProxy checks Patroni, and leads to a PgBouncer
# on the member's socket, whose auth_user has no password file. It uses Debian's layout, TLS, SCRAM and pgBackRest.
# Variables: NAME, ADDRESS, MEMBERS (NAME=ADDRESS ...), DCS (a line of YAML), PATRONI_BIN, REPOSITORY.
set -eu
pg_createcluster --start-conf=manual 15 main -- --no-sync >/dev/null
rm -r /var/lib/postgresql/15/main
cat >/etc/postgresql/15/main/pg_hba.conf <<END
local   all         postgres             trust
local   all         pgbouncer            trust
local   all         all                  scram-sha-256
local   replication replicator           trust
host    all         all        127.0.0.1/32 scram-sha-256
hostssl all         all        0.0.0.0/0 scram-sha-256
hostssl replication replicator ${ADDRESS%.*}.0/24 scram-sha-256
END

cat >/etc/patroni/patroni.yml <<END
---
# Managed by the installer.
scope: shop
name: $NAME
namespace: /service
$DCS
restapi:
  listen: $ADDRESS:8008
  connect_address: $ADDRESS:8008
  certfile: /etc/patroni/rest.crt
  keyfile: /etc/patroni/rest.key
  cafile: /etc/patroni/ca.crt
  authentication: {username: patroni, password: rest-secret}
bootstrap:
  initdb: [{encoding: UTF8}, {locale: C.UTF-8}, data-checksums]
  dcs:
    # The installers have 30 and 10, with which a busy test machine would lose its leader.
    ttl: 90
    retry_timeout: 30
    loop_wait: 10
    maximum_lag_on_failover: 1048576
    synchronous_mode: false
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_connections: 200
        max_locks_per_transaction: 512
        max_worker_processes: 16
        max_wal_senders: 20
        max_replication_slots: 20
        password_encryption: scram-sha-256
        ssl: on
        ssl_cert_file: /etc/patroni/rest.crt
        ssl_key_file: /etc/patroni/rest.key
        ssl_ca_file: /etc/patroni/ca.crt
        work_mem: 64MB
        wal_level: logical
        wal_keep_size: 1GB
        hot_standby_feedback: on
        archive_mode: on
        archive_timeout: 1800s
        archive_command: pgbackrest --stanza=shop archive-push %p
        shared_preload_libraries: pg_stat_statements,auto_explain
        auto_explain.log_min_duration: 10s
        idle_in_transaction_session_timeout: 10min
        logging_collector: on
        log_directory: /var/log/postgresql
        log_filename: postgresql-%a.log
        log_truncate_on_rotation: on
        jit: off
postgresql:
  listen: $ADDRESS,127.0.0.1:5432
  connect_address: $ADDRESS:5432
  use_unix_socket: true
  use_unix_socket_repl: true
  data_dir: /var/lib/postgresql/15/main
  bin_dir: /usr/lib/postgresql/15/bin
  config_dir: /etc/postgresql/15/main
  pgpass: /var/lib/postgresql/.pgpass_patroni
  authentication:
    replication: {username: replicator, password: 'replication:secret', sslmode: require}
    superuser: {username: postgres, password: superuser-secret, sslmode: require}
  parameters:
    unix_socket_directories: /var/run/postgresql
  create_replica_methods: [pgbackrest, basebackup]
  pgbackrest: {command: /usr/bin/pgbackrest --stanza=shop --delta restore, keep_data: true, no_params: true}
  basebackup: {checkpoint: fast}
  recovery_conf:
    restore_command: pgbackrest --stanza=shop archive-get %f %p
watchdog: {mode: automatic, device: /dev/watchdog}
tags: {nosync: false, noloadbalance: false, nofailover: false, clonefrom: false}
END
sed "s|/etc/patroni/config.yml|/etc/patroni/patroni.yml|; s|^ExecStart=/usr/bin|ExecStart=$PATRONI_BIN|" \
    /lib/systemd/system/patroni.service >/etc/systemd/system/patroni.service

cat >/etc/pgbouncer/pgbouncer.ini <<'END'
[databases]
postgres = host=/var/run/postgresql port=5432 dbname=postgres
* = host=/var/run/postgresql port=5432

[pgbouncer]
listen_addr = 0.0.0.0
listen_port = 6432
unix_socket_dir = /var/run/postgresql
auth_type = scram-sha-256
auth_user = pgbouncer
auth_query = SELECT * FROM public.secret_of($1)
admin_users = postgres
pool_mode = transaction
server_tls_sslmode = require
ignore_startup_parameters = extra_float_digits
log_connections = 0
log_disconnections = 0
END

cat >/etc/pgbackrest.conf <<END
[global]
repo1-path=$REPOSITORY
repo1-retention-full=2
repo1-bundle=y
compress-type=lz4
start-fast=y
archive-async=y

[shop]
pg1-path=/var/lib/postgresql/15/main
pg1-socket-path=/var/run/postgresql
END

service() {
    printf 'listen %s\n  bind *:%s\n  balance roundrobin\n  option httpchk OPTIONS /%s\n  http-check expect status 200\n' "$1" "$2" "$1"
    echo '  default-server inter 3s fastinter 1s fall 3 rise 2 on-marked-down shutdown-sessions check-ssl verify none'
    for member in $MEMBERS; do echo "  server ${member%=*} ${member#*=}:6432 check port 8008"; done
}
{
    printf 'global\n  maxconn 500\n  nbthread 1\ndefaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60m\n  timeout server 60m\n  timeout check 15s\n'
    service primary 5433
    service replica 5434
} >/etc/haproxy/haproxy.cfg

# In place of the program that rewrites that file from the DCS.
printf '[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/confd.service

chmod 640 /etc/patroni/patroni.yml
chown -R postgres: /etc/patroni /etc/pgbouncer "$REPOSITORY"
systemctl daemon-reload
systemctl enable -q --now confd haproxy pgbouncer
