# Expires the backups from before an upgrade as if they were in one repository with those since. pgBackRest alone would
# keep them for ever, because it counts each repository separately. Its timer is removed once none is left.
# The argument is the time of the finish. Until then both clusters were backed up, so only later backups replace an old one.
set -eu
finished=$1
# shellcheck disable=SC2086
if [ "$(grep -h retention-full $FILES)" != "$RETENTION" ]; then
    echo "The retention has changed. Adapt $0, or remove the old backups yourself." >&2
    exit 1
fi
is_done=true

# expire REPOSITORY OLD_PATH count|time RETENTION
expire() {
    # Its own locks, so that "stop" concerns only the old repository.
    old="env PGBACKREST_REPO$1_PATH=$2 PGBACKREST_LOCK_PATH=/tmp/old-repository $TOOL --log-level-file=off"
    contents=$($old --repo="$1" --output=json info)
    case $contents in
        *'"code":1,'* | *'"code":2,'*) return ;; # no stanza, or no backup
        *"\"version\":\"$NEW_MAJOR\""*)
            echo "$2 has the new cluster too, so pgBackRest expires it." >&2
            return
            ;;
    esac
    newer=$($TOOL --repo="$1" --type=full --output=json info)
    ends=$(echo "$newer" | grep -o '"start":[0-9]*,"stop":[0-9][0-9]*' | awk -F '[:,]' -v since="$finished" '$2 >= since { print $4 }' | sort -n)
    if [ "$3" = count ]; then
        keep=$(($4 - $(echo "$ends" | wc -w)))
    elif [ -n "$ends" ] && [ "$(echo "$ends" | head -n 1)" -lt $(($(date +%s) - $4 * 86400)) ]; then
        keep=0
    else
        keep=$4
    fi
    if [ "$keep" -gt 0 ]; then
        is_done=false
        $old --repo="$1" --repo"$1"-retention-full="$keep" expire
    else
        $old stop
        $old --repo="$1" --force stanza-delete
    fi
}

