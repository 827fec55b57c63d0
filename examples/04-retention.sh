#!/bin/sh
# Delete old records by offset, size and age, and reclaim their disk space.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
# Retention runs a few times per second, so poll until it has taken effect.
eventually() {
    expected=$1 tries=50
    shift
    while :; do
        answer=$(call "$@")
        case $answer in *"$expected"*) echo "   $answer"; return ;; esac
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "$0: expected $expected in: $answer" >&2; exit 1; }
        sleep 0.2
    done
}

topic=retention-$$
records="$URL/broker/topics/$topic/0/records"

echo "1. produce ten records of 100 bytes"
must '"count":10' "$(seq 10 | xargs printf '%0100d\n' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"

echo "2. delete the records before offset 4"
must '"deleted_count":4' "$(call -d "{\"topic\":\"$topic\",\"partition\":0,\"before_offset\":4}" "$URL/broker/delete-before")"
must '"log_start_offset":4' "$(call "$records?from=earliest&limit=1")"

echo "3. a read below the log start reports the gap"
must '"error":"offset_out_of_range"' "$(curl -sS -H "Authorization: Bearer $TOKEN" "$records?offset=0")"

echo "4. keep at most 300 bytes per partition"
must '"size_applied":true' "$(call -d "{\"topic\":\"$topic\",\"max_bytes\":300}" "$URL/broker/retention")"
eventually '"log_start_offset":7' "$records?from=earliest&limit=1"

echo "5. keep records for one second"
must '"ttl_applied":true' "$(call -d "{\"topic\":\"$topic\",\"ttl_ms\":1000}" "$URL/broker/retention")"
eventually '"messages":[],"count":0,"next_offset":10' "$records?from=earliest"

echo "6. reclaim disk space now"
must '"ok":true' "$(call -X POST "$URL/admin/compact")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
