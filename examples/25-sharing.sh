#!/bin/sh
# Two consumers share the partitions of a topic, and each record is handled once.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
field() { echo "$2" | sed "s/.*\"$1\":\"\([^\"]*\)\".*/\1/"; }

topic=parcels-$$ group=packing-$$
members="$URL/broker/groups/$group/members"
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT

# One round of a consumer: a heartbeat, a page and a commit. A real consumer repeats it every second, and handles a page only
# within its lease. Everything is committed between two rounds, so it can always adopt the assignment in the response.
round() {
    sequence='' holds=none
    if [ -f "$state/$1" ]; then
        sequence=$(field sequence "$(cat "$state/$1")") holds=$(field assignment "$(cat "$state/$1")")
    fi
    heartbeat=$(call -X PUT "$members/$1" -d "{\"topics\":\"$topic\",\"sequence\":\"$sequence\",\"holds\":\"$holds\"}")
    echo "$heartbeat" > "$state/$1"

    page=$(call "$URL/broker/records?topics=$topic&group=$group&assignment=$(field assignment "$heartbeat")")
    call "$URL/broker/commit" > /dev/null \
        -d "{\"group\":\"$group\",\"cursor\":\"$(field next_cursor "$page")\",\"member\":\"$(field member "$heartbeat")\"}"
    echo "$1 has $(echo "$heartbeat" | sed 's/.*"partitions":\({[^}]*}\).*/\1/') and reads $(echo "$page" | sed 's/.*\("count":[0-9]*\).*/\1/')"
}
produce() { for partition in 0 1; do call -d "$1" "$URL/broker/topics/$topic/produce?partition=$partition" > /dev/null; done; }

echo "1. the first consumer gets both partitions"
must '"created":true' "$(call "$URL/broker/topics" -d "{\"name\":\"$topic\",\"partitions\":2}")"
produce tea
must '[0,1]} and reads "count":2' "$(round ann)"

echo "2. a second one joins, and waits until the first has given up a partition"
must '{} and reads "count":0' "$(round bob)"
must '[0]}' "$(round ann)"
must '[0]}' "$(round ann)"

echo "3. each reads its own partition"
produce coffee
must '[1]} and reads "count":1' "$(round bob)"
must '[0]} and reads "count":1' "$(round ann)"
must '"lag":0' "$(call "$URL/broker/groups/$group")"

echo "4. the first leaves, and the second takes over"
former_owner=$(field member "$(cat "$state/ann")")
must '"ok":true' "$(call -X DELETE "$members/ann")"
produce cocoa
commit="{\"topic\":\"$topic\",\"group\":\"$group\",\"partition\":0,\"offset\":2,\"member\":\"$former_owner\"}"
must '"ignored":true' "$(call "$URL/broker/commit" -d "$commit")"
must '[0,1]} and reads "count":2' "$(round bob)"

must '"ok":true' "$(call -X DELETE "$members/bob")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
