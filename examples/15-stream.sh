#!/bin/sh
# Continuous queries: dry-run one, start it, read its table and topic, then pause, resume and delete it.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
# Poll until the response contains the expected text, because a continuous query runs asynchronously.
until_says() { for _ in $(seq 100); do case $(call "$2") in *"$1"*) break ;; esac; sleep 0.1; done; must "$1" "$(call "$2")"; }

readings=meter-$$ hourly=meter-$$-hourly
send() { must '"ok":true' "$(call --data-binary @- "$URL/broker/topics/$readings/produce-ndjson?partition=0")"; }
query="{\"source\":{\"topic\":\"$readings\",\"partition\":0},
 \"window\":{\"type\":\"tumbling\",\"size_ms\":3600000,\"time_field\":\"at\"},
 \"aggregate\":{\"group_by\":[\"house\"],\"measures\":[{\"op\":\"sum\",\"field\":\"kwh\"},{\"op\":\"max\",\"field\":\"kwh\"}]},
 \"into\":{\"topic\":\"$hourly\",\"kv\":\"$hourly\"},\"idle_ms\":0}"

echo "1. produce meter readings for two houses"
send <<'READINGS'
{"house":"14b","kwh":0.31,"at":"2026-03-01T08:02:11Z"}
{"house":"9","kwh":1.20,"at":"2026-03-01T08:14:40Z"}
{"house":"14b","kwh":0.42,"at":"2026-03-01T08:59:59Z"}
READINGS

echo "2. a dry run emits nothing yet, because the hour's window is still open"
must '"rows":[],"table":[{"key":"house=14b@1772352000000"' "$(call -X PUT -d "$query" "$URL/streams/hourly-$$?dry_run=1")"

echo "3. start the query: the table has the running result"
must '"created":true' "$(call -X PUT -d "$query" "$URL/streams/hourly-$$")"
until_says '"records_in":3' "$URL/streams/hourly-$$"
must '"count":2,"sum_kwh":0.73,"max_kwh":0.42' "$(call -H 'Accept: application/octet-stream' "$URL/kv/$hourly/house=14b@1772352000000")"

echo "4. a reading in the next hour closes the window and emits its result"
send <<'READINGS'
{"house":"9","kwh":0.77,"at":"2026-03-01T09:00:00Z"}
{"house":"9","kwh":0.10,"at":"2026-03-01T08:59:00Z"}
READINGS
until_says '"rows_out":2' "$URL/streams/hourly-$$"

echo "5. a late reading is counted but not aggregated"
must '"late":1' "$(call "$URL/streams/hourly-$$")"

echo "6. pause, resume and delete the query; its output remains"
must '"state":"paused"' "$(call -X POST "$URL/streams/hourly-$$/pause")"
must '"state":"running"' "$(call -X POST "$URL/streams/hourly-$$/resume")"
must '"deleted":true' "$(call -X DELETE "$URL/streams/hourly-$$")"
must "\"topic\":\"$hourly\"" "$(call "$URL/broker/topics/$hourly")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$readings")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$hourly")"
