# The part of a member in Pigsty's layout that depends on the major version. The installer's next run repeats it.
# Variables: MAJOR, NAME, ADDRESS, DCS (a line of YAML).
set -eu
home=/data/postgres/Shop-$MAJOR
install -d -o postgres -g postgres -m 700 /data/postgres /data/backups "$home" "/data/backups/Shop-$MAJOR"{,/backup} \
    "$home"/{bin,cert,conf,data,spool,log,log/postgres,log/patroni,log/pgbackrest} /etc/pgbackrest
ln -sfn "/data/backups/Shop-$MAJOR/backup" "$home/backup"
ln -sfn "$home" /pg
ln -sfn "/usr/lib/postgresql/$MAJOR" /usr/pgsql

cat >"/pg/conf/$NAME.yml" <<END
namespace: /pg/
name: $NAME
scope: Shop
log:
  level: INFO
  dir: /pg/log/patroni
$DCS
restapi:
  listen: $ADDRESS:8008
  connect_address: $ADDRESS:8008
  authentication: {username: postgres, password: rest-secret}
  allowlist: [${ADDRESS%.*}.0/24]
tags: {nofailover: false, clonefrom: true, noloadbalance: false, nosync: false}
watchdog: {mode: 'off'}
bootstrap:
  initdb: [data-checksums, {encoding: UTF8}, {locale: C}]
  dcs:
    # Pigsty has 30 and 10, with which a busy test machine would lose its leader.
    ttl: 90
    retry_timeout: 30
    loop_wait: 5
    maximum_lag_on_failover: 1048576
    failsafe_mode: true
    pg_version: $MAJOR
    pg_cluster: Shop
    postgresql:
      use_slots: true
      use_pg_rewind: true
      parameters:
        max_connections: 200
        max_locks_per_transaction: 200
        max_worker_processes: 24
        max_wal_senders: 50
        max_replication_slots: 50
        max_logical_replication_workers: 8
        max_slot_wal_keep_size: 30GB
        track_commit_timestamp: 'on'
        wal_level: logical
        wal_log_hints: 'on'
        hot_standby_feedback: 'on'
        password_encryption: scram-sha-256
        ssl: 'on'
        ssl_cert_file: /pg/cert/rest.crt
        ssl_key_file: /pg/cert/rest.key
        ssl_ca_file: /pg/cert/ca.crt
        archive_mode: 'on'
        archive_timeout: 300
        archive_command: pgbackrest --stanza=Shop archive-push %p
        log_destination: csvlog
        logging_collector: 'on'
        log_directory: /pg/log/postgres
        log_filename: postgresql-%a.log
        log_truncate_on_rotation: 'on'
        log_replication_commands: 'on'
        idle_in_transaction_session_timeout: 10min
        shared_preload_libraries: pg_stat_statements, auto_explain
        pg_stat_statements.track: all
        pg_wait_sampling.profile_pid: 'false'
postgresql:
  bin_dir: /usr/pgsql/bin
  data_dir: /pg/data
  config_dir: /pg/data
  pgpass: /pg/conf/pgpass
  listen: 0.0.0.0:5432
  connect_address: $ADDRESS:5432
  use_unix_socket: true
  parameters:
    unix_socket_directories: /var/run/postgresql, /tmp
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator, password: 'replication:secret'}
    rewind: {username: replicator, password: 'replication:secret'}
  callbacks:
    on_role_change: /pg/bin/on-role-change
  create_replica_methods: [basebackup]
  basebackup: [{checkpoint: fast}]
END

cat >/etc/pgbackrest/pgbackrest.conf <<'END'
[Shop]
pg1-path=/pg/data
pg1-port=5432

[global]
archive-async=y
start-fast=y
compress-type=lz4
spool-path=/pg/spool
log-path=/pg/log/pgbackrest
repo1-path=/pg/backup
repo1-retention-full-type=count
repo1-retention-full=2
END

cat >/pg/bin/pg-backup <<'END'
#!/bin/sh
[ "$(psql -XAtc 'SELECT pg_is_in_recovery()')" = f ] || exit 0
exec /usr/bin/pgbackrest --stanza=Shop "--type=$1" backup
END
printf '#!/bin/sh\npsql -Xqc CHECKPOINT\n' >/pg/bin/on-role-change
chmod 755 /pg/bin/*
chown postgres: "/pg/conf/$NAME.yml" /etc/pgbackrest/pgbackrest.conf
ln -sfn "/pg/conf/$NAME.yml" /etc/patroni/patroni.yml
