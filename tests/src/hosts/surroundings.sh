# Adds to a member of reference.sh what a production host has besides: direct services in HAProxy, an exporter, and a
# timer for backups. Variables: ADDRESS, MEMBERS.
set -eu
service() {
    printf 'listen %s_direct\n  bind *:%s\n  option httpchk OPTIONS /%s\n  http-check expect status 200\n' "$1" "$2" "$1"
    echo '  default-server inter 3s fastinter 1s fall 3 rise 2 on-marked-down shutdown-sessions check-ssl verify none'
    for member in $MEMBERS; do echo "  server ${member%=*} ${member#*=}:5432 check port 8008"; done
}
sed -i 's|^global$|&\n  user haproxy\n  stats socket /run/haproxy/admin.sock mode 660 level admin expose-fd listeners|' /etc/haproxy/haproxy.cfg
{
    service primary 5436
    service replica 5438
} >>/etc/haproxy/haproxy.cfg

cat >/etc/default/prometheus-postgres-exporter <<'END'
DATA_SOURCE_NAME='user=monitor password=monitor-secret host=127.0.0.1 dbname=postgres sslmode=disable'
ARGS=''
END

cat >/etc/systemd/system/backup.service <<'END'
[Service]
Type=oneshot
User=postgres
ExecStart=/bin/sh -c 'test "$$(psql -XAtc "SELECT pg_is_in_recovery()")" = t || pgbackrest --stanza=shop --type=full backup'
END
printf '[Timer]\nOnCalendar=*-02-29 03:00\n[Install]\nWantedBy=timers.target\n' >/etc/systemd/system/backup.timer

echo "host all app ${ADDRESS%.*}.0/24 scram-sha-256" >>/etc/postgresql/15/main/pg_hba.conf
runuser -u postgres -- psql -Xqc 'SELECT pg_reload_conf()'

systemctl daemon-reload
systemctl restart haproxy
systemctl enable -q --now prometheus-postgres-exporter backup.timer
