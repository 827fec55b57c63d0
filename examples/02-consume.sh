#!/bin/sh
# Consume records: from an offset, from the end, in other formats, and with long polling.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=consume-$$
records="$URL/broker/topics/$topic/0/records"

echo "1. produce three records"
must '"count":3' "$(printf 'a\nb\nc\n' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"

echo "2. read a page from offset 1; next_offset is the start of the next page"
must '"next_offset":3' "$(call "$records?offset=1")"

echo "3. read one record; truncated means that more are available"
must '"truncated":true' "$(call "$records?from=earliest&limit=1")"

echo "4. read the last record"
must '"value":"c"' "$(call "$records?from=tail:1")"

echo "5. read values in base64, for binary data"
must '"value_b64":"Yw=="' "$(call "$records?from=tail:1&encoding=b64")"

echo "6. read NDJSON, one record per line"
must '"value":"b"' "$(call -H 'Accept: application/x-ndjson' "$records?offset=1&limit=1")"

echo "7. long polling: wait up to 10 s for a record that is sent after one second"
(sleep 1 && call -d 'd' "$URL/broker/topics/$topic/produce?partition=0" >/dev/null) &
must '"value":"d"' "$(call "$records?offset=3&wait_ms=10000")"
wait

echo "8. read all partitions with one cursor"
must '"durable":true' "$(call -d 'e' "$URL/broker/topics/$topic/produce?partition=5")"
page=$(call "$URL/broker/topics/$topic/records?limit=4")
must '"count":4' "$page"
cursor=${page##*\"next_cursor\":\"}
must '"count":1' "$(call "$URL/broker/topics/$topic/records?cursor=${cursor%%\"*}")"

echo "9. an unknown topic gets 404"
must '"error":"topic_not_found"' "$(curl -sS -H "Authorization: Bearer $TOKEN" "$URL/broker/topics/none-$$/0/records")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
