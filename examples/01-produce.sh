#!/bin/sh
# Create a topic and produce to it: one record, a record with a key and headers, and a batch.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=orders-$$

echo "1. create $topic with 4 partitions; repeating the request changes nothing"
must '"partitions":4' "$(call -d "{\"name\":\"$topic\",\"partitions\":4}" "$URL/broker/topics")"
must '"created":false' "$(call -d "{\"name\":\"$topic\",\"partitions\":4}" "$URL/broker/topics")"

echo "2. send one record: the body is the value, and the response comes once it is on disk"
must '"offset":0,"partition":0' "$(call -d 'first order' "$URL/broker/topics/$topic/produce?partition=0")"

echo "3. the key selects the partition, as in Kafka, and Ayder-Header-* become record headers"
answer=$(call -H 'Ayder-Header-source: shop' -d 'second order' "$URL/broker/topics/$topic/produce?key=alice")
must '"durable":true' "$answer"
partition=$(echo "$answer" | sed 's/.*"partition":\([0-9]*\).*/\1/')
must "\"partition\":$partition," "$(call -d 'third order' "$URL/broker/topics/$topic/produce?key=alice")"

echo "4. send a batch: one record per line, stored atomically at consecutive offsets"
must '"first_offset":1,"count":3' "$(printf 'four\nfive\nsix\n' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"

echo "5. a request for an unknown partition is rejected and stores nothing"
must '"outcome":"not_applied"' "$(curl -sS -H "Authorization: Bearer $TOKEN" -d x "$URL/broker/topics/$topic/produce?partition=9")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
