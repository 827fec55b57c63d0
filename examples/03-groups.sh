#!/bin/sh
# Consumer groups: read, commit, resume, check the lag and rewind.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=groups-$$ group=billing-$$
consume="$URL/broker/consume/$topic/$group/0"
commit() { call -d "{\"topic\":\"$topic\",\"group\":\"$group\",\"partition\":0,$1}" "$URL/broker/commit"; }

echo "1. produce five records"
must '"count":5' "$(printf '%s\n' a b c d e | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"

echo "2. a group without a commit reads from the start"
must '"committed_offset":null' "$(call "$consume?limit=2")"

echo "3. commit offset 1, the last one processed"
must '"ignored":false' "$(commit '"offset":1')"

echo "4. the group resumes after that offset"
must '"messages":[{"offset":2' "$(call "$consume?limit=1")"

echo "5. a backward commit is ignored"
must '"ignored":true' "$(commit '"offset":0')"

echo "6. check the group's lag"
must '"lag":3' "$(call "$URL/broker/groups/$group")"

echo "7. a commit past the end is rejected"
must '"error":"offset_out_of_range"' "$(curl -sS -H "Authorization: Bearer $TOKEN" \
    -d "{\"topic\":\"$topic\",\"group\":\"$group\",\"partition\":0,\"offset\":99}" "$URL/broker/commit")"

echo "8. rewind with reset"
must '"ignored":false' "$(commit '"offset":0,"reset":true')"
must '"messages":[{"offset":1' "$(call "$consume?limit=1")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
