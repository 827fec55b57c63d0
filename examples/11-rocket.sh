#!/bin/sh
# A rocket (in-memory) topic: its responses, epochs and restrictions.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
refused() { curl -sS -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   ok: $1" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=rocket-$$
records="$URL/broker/topics/$topic/0/records"

echo "1. create an in-memory topic that keeps its newest 100 bytes"
call -d '{"name":"'"$topic"'","partitions":1,"storage":"rocket","retention":{"max_bytes":100}}' "$URL/broker/topics" >/dev/null
receipt=$(call --data-binary 'tick 1' "$URL/broker/topics/$topic/produce")
echo "   $receipt"
must '"durable":false' "$receipt"
must '"mode":"rocket"' "$receipt"
epoch=$(printf %s "$receipt" | sed 's/.*"epoch":"\([0-9a-f]*\)".*/\1/')

echo "2. pass the epoch when reading, so that the offset refers to the same record"
page=$(call "$records?offset=0&epoch=$epoch")
must '"value":"tick 1"' "$page"
must "\"epoch\":\"$epoch\"" "$page"

echo "3. an ack level is rejected, because nothing is written to disk"
must '"error":"not_supported"' "$(refused --data-binary x "$URL/broker/topics/$topic/produce?ack=majority")"

echo "4. new records evict the oldest"
seq 1 50 | sed 's/^/tick number /' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson" >/dev/null
must '"error":"offset_out_of_range"' "$(refused "$records?offset=0&epoch=$epoch")"
must '"value":"tick number 50"' "$(call "$records?from=tail:1&epoch=$epoch")"

echo "5. a recreated topic has a new epoch, as after a restart or leader change, and rejects old offsets"
call -X DELETE "$URL/broker/topics/$topic" >/dev/null
call -d '{"name":"'"$topic"'","partitions":1,"storage":"rocket"}' "$URL/broker/topics" >/dev/null
call --data-binary 'another tick' "$URL/broker/topics/$topic/produce" >/dev/null
answer=$(refused "$records?offset=0&epoch=$epoch")
echo "   $answer"
must '"error":"epoch_changed"' "$answer"

echo "6. a topic's storage type cannot change"
must '"error":"topic_exists"' "$(refused -d '{"name":"'"$topic"'","storage":"sealed"}' "$URL/broker/topics")"
call -X DELETE "$URL/broker/topics/$topic" >/dev/null
