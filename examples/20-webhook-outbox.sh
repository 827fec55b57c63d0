#!/bin/sh
# A transactional outbox: an order and its event are stored atomically, and each order's webhooks arrive in order.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
field() { printf '%s\n' "$2" | sed "s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/"; }

# Repeat a request that fails, and print only a complete response.
retry() {
    for pause in 0.1 0.5 0; do
        if response=$("$@" --max-time 10); then printf '%s' "$response"; return; fi
        sleep $pause
    done
    return 1
}

outbox=outbox-$$
queue="$URL/broker/queue/$outbox/webhooks"
work=$(mktemp -d)
service=
trap '[ -z "$service" ] || kill "$service"; rm -rf "$work"' EXIT

# Store an order's new state, if its version is unchanged, together with the event that announces it.
change() { # ORDER VERSION STATE
    curl -sS -H "Authorization: Bearer $TOKEN" "$URL/broker/transaction" -d "{\"operations\":[
        {\"put\":{\"namespace\":\"examples\",\"key\":\"$outbox/$1\",\"value\":\"$3\",\"cas\":$2}},
        {\"produce\":{\"topic\":\"$outbox\",\"key\":\"$1\",\"value\":\"$1 $3\"}}]}"
}

# The retry of a report that has arrived gets 409. If none arrives, the lease expires and the record is delivered again.
report() { retry call "$queue/$1" -d "$2" >/dev/null || true; }

# An empty receive is not enough: the records of a lost response stay leased for a while.
is_drained() { retry call "$queue" | grep -q '"ready":0,"in_flight":0,"delayed":0,"dead"'; }

# Deliver events until none is left. The receiver deduplicates by position in the outbox.
worker() {
    until is_drained; do
        event=$(retry call -X POST "$queue/receive?limit=1&wait_ms=500&encoding=b64")
        case $event in *'"count":0'*) continue ;; esac
        receipts="{\"receipts\":[\"$(field receipt "$event")\"]"
        if field value_b64 "$event" | base64 -d | curl -sf -o "$work/$1" --max-time 10 --data-binary @- \
            -H "Idempotency-Key: $outbox/$(field partition "$event")/$(field offset "$event")" "$receiver"; then
            report ack "$receipts}"
        else
            report nack "$receipts,\"reason\":\"curl ended with $?\"}"
        fi
    done
}

echo "1. start a receiver that rejects one request in four and loses the response to another"
python3 "$(dirname "$0")/services/receiver.py" >"$work/url" 2>"$work/log" &
service=$!
until [ -s "$work/url" ]; do kill -0 $service; sleep 0.1; done
receiver=$(cat "$work/url")/orders

echo "2. create an outbox queue with key ordering, which retries after 0.1 s and then every 0.5 s"
must '"created":true' "$(call "$URL/broker/topics" -d "{\"name\":\"$outbox\",\"partitions\":4}")"
must '"order":"key"' "$(call -X PUT "$queue" -d '{"order":"key","backoff_ms":[100,500]}')"

echo "3. three orders are placed, paid and shipped"
for order in ann ben cho; do
    version=0
    for state in placed paid shipped; do
        done=$(change $order $version $state)
        version=$(field cas "$done")
    done
    must '"durable":true' "$done"
done

echo "4. an update based on a stale version is rejected and produces no event"
must '"error":"condition_failed"' "$(change ann 0 cancelled)"

echo "5. two workers deliver the events"
worker first & other=$!
worker second
wait $other
must '"ready":0,"in_flight":0,"delayed":0' "$(call "$queue")"

echo "6. nine events arrived, once each, and in sequence for each order"
seen=$(curl -sS "$receiver")
must '"count":9' "$seen"
for order in ann ben cho; do
    must 'placed paid shipped' "   $order: $(echo "$seen" | tr '"' '\n' | sed -n "s/^$order //p" | tr '\n' ' ')"
    call -X DELETE "$URL/kv/examples/$outbox/$order" >"$work/deleted"
done

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$outbox")"
