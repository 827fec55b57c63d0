#!/bin/sh
# A work queue: two workers share a topic, a dead worker's record is redelivered, and a failing record is dead-lettered.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=mails-$$ dead=mails-dead-$$
queue="$URL/broker/queue/$topic/mailer"
receipt() { sed 's/.*"receipt":"\([0-9a-f]*\)".*/{"receipts":["\1"]/'; }

# Process one record at a time until none is left. Mail to "nobody" always fails.
worker() {
    while true; do
        status=$(call "$queue")
        case $status in *'"ready":0,"in_flight":0,"delayed":0,"dead"'*) return ;; esac
        work=$(call -X POST "$queue/receive?limit=1&wait_ms=500")
        case $work in
            *'"count":0'*) ;; # the remaining records are leased, or wait for their next attempt
            *nobody*) call "$queue/nack" -d "$(echo "$work" | receipt),\"reason\":\"no such address\"}" > /dev/null ;;
            *) call "$queue/ack" -d "$(echo "$work" | receipt)}" > /dev/null && echo "   $1: $work" ;;
        esac
    done
}

echo "1. allow three attempts per record before dead-lettering it"
must '"created":true' "$(call "$URL/broker/topics" -d "{\"name\":\"$topic\",\"partitions\":2}")"
must '"max_attempts":3' "$(call -X PUT "$queue" -d "{\"max_attempts\":3,\"backoff_ms\":[100],\"dead_letter\":\"$dead\"}")"
must '"count":6' "$(printf 'mail to %s\n' ann ben nobody cho dan eve | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson?partition=0")"

echo "2. a worker leases a record for 100 ms and dies"
must 'mail to ann' "$(call -X POST "$queue/receive?limit=1&lease_ms=100")"

echo "3. two workers process the rest, including the redelivered record"
worker first & worker second
wait
must '"ready":0,"in_flight":0,"delayed":0,"dead":1' "$(call "$queue")"

echo "4. redrive the dead letter"
must '"redriven":1' "$(call "$queue/redrive" -d '{"filter":{"field":"reason","op":"contains","value":"address"}}')"
must 'mail to nobody' "$(call -X POST "$queue/receive")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$dead")"
