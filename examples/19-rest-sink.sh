#!/bin/sh
# Deliver every record to a REST API: each payment is made once, despite lost responses and worker crashes.
set -eu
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

topic=payments-$$ group=cashier-$$
work=$(mktemp -d)
service=
trap '[ -z "$service" ] || kill "$service"; rm -rf "$work"' EXIT

# The service deduplicates by idempotency key. A record's position in the topic makes a unique key.
pay() {
    key="$topic/$(field partition "$1")/$(field offset "$1")" tries=50
    until field value_b64 "$1" | base64 -d |
        curl -sf -o "$work/answer" -H "Idempotency-Key: $key" --data-binary @- "$payments"; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "$0: $payments takes no payment" >&2; return 1; }
        sleep 0.1
    done
}

# Read the group's next page as NDJSON, with the cursor in a header. Base64 values need no escaping.
pay_page() {
    retry call -D "$work/headers" -o "$work/page" -H 'Accept: application/x-ndjson' \
        "$URL/broker/topics/$topic/records?group=$group&limit=5&encoding=b64"
    while read -r record; do pay "$record"; done <"$work/page"
}

# Commit only after delivering the page. If the worker dies first, the next one reads the page again.
commit() {
    cursor=$(sed -n 's/^[Aa]yder-[Nn]ext-[Cc]ursor: *\([A-Za-z0-9_-]*\).*/\1/p' "$work/headers")
    retry call -d "{\"topic\":\"$topic\",\"group\":\"$group\",\"cursor\":\"$cursor\"}" "$URL/broker/commit"
}

echo "1. start a service that rejects one request in four and loses the response to another"
python3 "$(dirname "$0")/services/receiver.py" >"$work/url" 2>"$work/log" &
service=$!
until [ -s "$work/url" ]; do kill -0 $service; sleep 0.1; done
payments=$(cat "$work/url")/payments
must '"count":0' "$(curl -sS "$payments")"

echo "2. produce twelve payments across the partitions"
for euro in 10 11 12 13 14 15 16 17 18 19 20 21; do
    call -d "$euro EUR" "$URL/broker/topics/$topic/produce" >"$work/receipt"
done
must '"durable":true' "$(cat "$work/receipt")"

echo "3. a worker delivers the first five and dies before it commits"
pay_page
must '"count":5' "$(curl -sS "$payments")"

echo "4. the next worker starts at the committed position, so it resends those five, then the rest"
while :; do
    pay_page
    [ -s "$work/page" ] || break
    must '"ok":true' "$(commit)"
done

echo "5. each payment was made once"
must '"count":12' "$(curl -sS "$payments")"
must '"lag":0' "$(call "$URL/broker/groups/$group")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
