# Sets up one member with the layout and the defaults of Pigsty, after pigsty_paths.sh: PgBouncer with included files and
# a user in session mode, four services in an HAProxy that only root can read, an exporter on the socket, and a cron job.
# Variables: ADDRESS, MEMBERS (NAME=ADDRESS ...), PATRONI_BIN, PASSWORD.
mv /etc/patroni/{ca.crt,rest.crt,rest.key} /pg/cert/
sed "s|/etc/patroni/config.yml|/etc/patroni/patroni.yml|; s|^ExecStart=/usr/bin|ExecStart=$PATRONI_BIN|" \
    /lib/systemd/system/patroni.service >/etc/systemd/system/patroni.service

# The leader gets them once it exists, and the others with their copy.
cat >/pg/conf/pg_hba.conf <<END
local all         postgres                          peer
local replication postgres                          peer
local replication replicator                        scram-sha-256
host  replication replicator       127.0.0.1/32     scram-sha-256
host  replication replicator       ${ADDRESS%.*}.0/24 scram-sha-256
host  postgres    replicator       ${ADDRESS%.*}.0/24 scram-sha-256
local all         monitor                           scram-sha-256
host  all         dba              ${ADDRESS%.*}.0/24 scram-sha-256
local all         +dbrole_readonly                  scram-sha-256
host  all         +dbrole_readonly 127.0.0.1/32     scram-sha-256
host  all         +dbrole_readonly ${ADDRESS%.*}.0/24 scram-sha-256
END

cd /etc/pgbouncer
cat >pgbouncer.ini <<'END'
[users]
%include /etc/pgbouncer/useropts.txt

[databases]
%include /etc/pgbouncer/database.txt

[pgbouncer]
pool_mode = transaction
listen_addr = 0.0.0.0
listen_port = 6432
admin_users = postgres, dba
auth_type = hba
auth_file = /etc/pgbouncer/userlist.txt
auth_hba_file = /etc/pgbouncer/pgb_hba.conf
unix_socket_dir = /run/postgresql
ignore_startup_parameters = extra_float_digits, application_name, TimeZone, DateStyle, IntervalStyle, search_path
log_connections = 0
log_disconnections = 0
END
echo 'dba = pool_mode=session max_user_connections=16' >useropts.txt
printf '%s = host=/var/run/postgresql port=5432\n' shop etl >database.txt
printf '"app" "%s"\n"dba" "dba-secret"\n' "$PASSWORD" >userlist.txt
printf 'local pgbouncer postgres peer\nlocal all all scram-sha-256\nhost all all %s scram-sha-256\n' "${ADDRESS%.*}.0/24" >pgb_hba.conf

cat >/etc/haproxy/haproxy.cfg <<'END'
global
    user haproxy
    group haproxy
    stats socket /var/run/haproxy.sock mode 600 level admin
    maxconn 500
    nbthread 1
defaults
    mode tcp
    retries 3
    timeout queue 3s
    timeout connect 3s
    timeout client 24h
    timeout server 24h
    timeout check 3s
END
mkdir /etc/haproxy/conf.d /etc/systemd/system/haproxy.service.d
# service NAME PORT TARGET_PORT CHECK [THE MEMBER THAT IS A BACKUP]
service() {
    printf 'listen Shop-%s\n  bind *:%s\n  option httpchk\n  http-check send meth OPTIONS uri %s\n  http-check expect status 200\n' "$1" "$2" "$4"
    echo '  default-server inter 2s fastinter 1s downinter 2s rise 3 fall 3 on-marked-down shutdown-sessions slowstart 30s maxconn 3000 weight 100'
    for member in $MEMBERS; do
        echo "  server ${member%=*} ${member#*=}:$3 check port 8008 $([ "${member%=*}" != "${5-}" ] || echo backup)"
    done
}
service primary 5433 6432 /primary >/etc/haproxy/conf.d/primary.cfg
service replica 5434 6432 /read-only db1 >/etc/haproxy/conf.d/replica.cfg
service default 5436 5432 /primary >/etc/haproxy/conf.d/default.cfg
service offline 5438 5432 /replica >/etc/haproxy/conf.d/offline.cfg
printf '[Service]\nEnvironment="EXTRAOPTS=-f /etc/haproxy/conf.d -S /run/haproxy-master.sock"\n' >/etc/systemd/system/haproxy.service.d/pigsty.conf
chmod 700 /etc/haproxy

cat >/etc/default/prometheus-postgres-exporter <<'END'
DATA_SOURCE_NAME='postgres://monitor:monitor-secret@:5432/postgres?sslmode=disable&host=/var/run/postgresql'
ARGS='--web.listen-address=:9187'
END
printf 'PATH=/usr/pgsql/bin:/pg/bin:/usr/bin:/bin\n00 01 29 02 * /pg/bin/pg-backup full\n' | crontab -u postgres -

chown -R postgres: /etc/patroni /etc/pgbouncer /pg/conf
systemctl daemon-reload
systemctl enable -q --now cron haproxy pgbouncer prometheus-postgres-exporter
