#!/bin/sh
# Back up a running node, verify the backup, restore it into a new directory and read from it.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
installed=$(dirname "$0")/../.venv/bin  # by make serve
if [ -z "${AYDER:-}" ]; then AYDER=ayder PATH="$installed:$PATH"; fi
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
there() { curl -sS --fail-with-body -H "Authorization: Bearer dev" "$@"; }  # the restored node is local, so it accepts dev
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic="backup-$$" work=$(mktemp -d)
node=''
clean() {
    status=$?
    [ -z "$node" ] || { kill "$node" && wait "$node"; } || true
    call -X DELETE "$URL/broker/topics/$topic" > /dev/null || true
    call -X DELETE "$URL/kv/examples/$topic" > /dev/null || true
    rm -rf "$work"
    exit $status
}

echo "1. create a topic with records, and a KV key"
must '"created":true' "$(call -d "{\"name\":\"$topic\",\"partitions\":1}" "$URL/broker/topics")"
trap clean EXIT
must '"durable":true' "$(printf 'one\ntwo\nthree\n' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"
must '"ok":true' "$(call -X PUT -d yesterday "$URL/kv/examples/$topic")"

echo "2. take a snapshot, which puts everything so far in immutable files"
must '"index":' "$(call -X POST "$URL/admin/snapshot")"

echo "3. download the backup; with --fail-with-body, curl exits nonzero on an error"
call -o "$work/ayder.tar" "$URL/admin/backup"
must '"durable":true' "$(call -d 'after the backup' "$URL/broker/topics/$topic/produce?partition=0")"

echo "4. verify it and list it with tar; a truncated copy fails verification"
must 'whole' "$($AYDER verify "$work/ayder.tar" | tail -1)"
must 'ayder-backup.complete' "$(tar tf "$work/ayder.tar" | tail -1)"
head -c 5000 "$work/ayder.tar" > "$work/half.tar"
if $AYDER restore "$work/half.tar" --data "$work/half" 2> "$work/said"; then exit 1; fi
must 'not a whole backup' "$(cat "$work/said")"
[ ! -e "$work/half" ]

echo "5. restore it and start a second node"
must 'restored into' "$($AYDER restore "$work/ayder.tar" --data "$work/data" | tail -1)"
$AYDER serve --bind 127.0.0.1:0 --data "$work/data" > "$work/out" 2> "$work/log" &
node=$!
tries=600
until grep -qs ' listens on ' "$work/out"; do
    tries=$((tries - 1))
    [ $tries -gt 0 ] || { cat "$work/log" >&2; exit 1; }
    sleep 0.1
done
copy=$(sed -n 's/.* listens on //p' "$work/out")

echo "6. that node has the key and the first three records; the fourth came after the backup"
must '"high_watermark":3' "$(there "$copy/broker/topics/$topic/0/records?offset=0")"
must 'yesterday' "$(there -H 'Accept: application/octet-stream' "$copy/kv/examples/$topic")"
