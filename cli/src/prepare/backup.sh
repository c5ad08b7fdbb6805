# Backs up the new cluster if its primary is on this host. The arguments are options of the backup.
# With --stanza-only, it only prepares this host's repository, so that the member can archive after a failover.
set -eu
# From the moment that the operation is ready until the finish, after which the usual jobs cover this cluster.
[ -e "$DIRECTORY/patroni.yml" ] && [ -e "$DATA/PG_VERSION" ] && systemctl is-enabled --quiet "$UNIT" || exit 0
exec 9<"$0"
flock 9
if [ "${1-}" = --stanza-only ]; then
    "$DIRECTORY/pgbackrest" --output=json info | grep -qF '"db":[{' || "$DIRECTORY/pgbackrest" --no-online stanza-create
elif [ ! -e "$DATA/standby.signal" ]; then
    "$DIRECTORY/pgbackrest" "$@" backup
fi
