#!/bin/sh
# Queries: filter, project, group by field and by time window, paginate, and handle errors.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=trips-$$
source="\"source\":{\"topic\":\"$topic\",\"partition\":0}"
query() { call -d "{$source,$1}" "$URL/broker/query"; }

echo "1. produce bicycle trips, with station, duration, price and start time"
must '"count":6' "$(call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0" <<'TRIPS'
{"station":{"id":31,"name":"Harbour"},"minutes":12,"fare":2.40,"at":"2026-03-01T08:02:11Z"}
{"station":{"id":7,"name":"University"},"minutes":35,"fare":6.10,"at":"2026-03-01T08:14:40Z"}
{"station":{"id":31,"name":"Harbour"},"minutes":8,"fare":1.60,"at":"2026-03-01T08:59:59Z"}
{"station":{"id":31,"name":"Harbour"},"minutes":41,"fare":7.20,"at":"2026-03-01T09:00:00Z"}
station 7 sends no JSON today
{"station":{"id":7,"name":"University"},"minutes":5,"fare":1.00,"at":"2026-03-01T09:31:05Z"}
TRIPS
)"

echo "2. select two fields of the long trips"
must '"rows":[{"station.name":"University","minutes":35},{"station.name":"Harbour","minutes":41}]' \
    "$(query '"filter":[{"field":"minutes","op":"ge","value":30}],"transform":{"emit_rows":10,"left_fields":["station.name","minutes"]}')"

echo "3. sum the revenue by station; decimals stay exact"
must '"key":"station.name=Harbour","group":{"station.name":"Harbour"},"count":3,"total":11.20' \
    "$(query '"aggregate":{"group_by":["station.name"],"measures":[{"op":"sum","field":"fare","as":"total"}]}')"

echo "4. group by the hour in which a trip started"
must '"count":3,"max_minutes":35,"window":{"start_ms":1772352000000,"end_ms":1772355600000}' \
    "$(query '"window":{"type":"tumbling","size_ms":3600000,"time_field":"at"},"aggregate":{"measures":[{"op":"max","field":"minutes"}]}')"

echo "5. undecodable records are counted, and listed on request"
must '"undecodable":[{"partition":0,"offset":4' "$(query '"explain":true')"

echo "6. fetch two rows at a time; the response says where to continue"
must '"next_offset":2,' "$(query '"transform":{"emit_rows":2,"left_fields":["minutes"]}')"
source="\"source\":{\"topic\":\"$topic\",\"partition\":0,\"offset\":2}"
must '"rows":[{"minutes":8},{"minutes":41}]' "$(query '"transform":{"emit_rows":2,"left_fields":["minutes"]}')"

echo "7. an invalid query lists each error with its path"
must '"path":"filter[0].op"' "$(curl -sS -H "Authorization: Bearer $TOKEN" \
    -d "{$source,\"filter\":[{\"field\":\"minutes\",\"op\":\"like\",\"value\":1}],\"windows\":1}" "$URL/broker/query")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
