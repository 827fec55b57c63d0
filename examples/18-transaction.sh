#!/bin/sh
# Exactly-once processing: a worker books each payment once, although it is killed repeatedly.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
any() { curl -sS -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
field() { printf '%s\n' "$2" | sed -n "s/.*\"$1\":\"\{0,1\}\([0-9a-z]*\).*/\1/p"; }

# Repeat a request that fails, and print only a complete response.
retry() {
    for pause in 0.1 0.5 0; do
        if response=$("$@" --max-time 10); then printf '%s' "$response"; return; fi
        sleep $pause
    done
    return 1
}

payments=payments-$$ booked=booked-$$ balance=balance-$$

echo "1. produce twenty payments of 1 to 20 EUR, and create an output topic and an empty account"
must '"ok":true' "$(call -d "{\"name\":\"$booked\",\"partitions\":1}" "$URL/broker/topics")"
must '"count":20' "$(seq 1 20 | call --data-binary @- "$URL/broker/topics/$payments/produce-ndjson?partition=0")"
must '"ok":true' "$(call -X PUT -d 0 "$URL/kv/examples/$balance")"

# Book the next payment atomically: append a record, update the balance and commit the offset.
book() { # PAGE BALANCE VERSION
    offset=$(field offset "$1") amount=$(field value "$1") committed=$(field committed_offset "$1")
    retry any -d "{\"operations\":[
        {\"produce\":{\"topic\":\"$booked\",\"partition\":0,\"value\":\"$amount EUR\"}},
        {\"put\":{\"namespace\":\"examples\",\"key\":\"$balance\",\"value\":\"$(($2 + amount))\",\"cas\":$3}},
        {\"commit\":{\"topic\":\"$payments\",\"group\":\"$booked\",\"partition\":0,\"offset\":$offset,\"expected_offset\":$committed}}
    ]}" "$URL/broker/transaction"
}

next_payment() { retry call "$URL/broker/consume/$payments/$booked/0?limit=1"; }
version() { meta=$(retry call "$URL/kv/examples/$balance/meta") && field cas "$meta"; }
euros() { retry call -H 'Accept: application/octet-stream' "$URL/kv/examples/$balance"; }

echo "2. book the first payment"
page=$(next_payment)
version=$(version)
must '"committed_offset":0' "$(book "$page" 0 "$version")"

echo "3. retry it, as after a lost response: nothing changes"
must '"error":"condition_failed"' "$(book "$page" 0 "$version")"

# Each read is an assignment of its own, so that its failure stops the worker. As an argument, it would count as 0 EUR.
work() {
    while :; do
        page=$(next_payment)
        [ "$(field count "$page")" = 1 ] || return 0
        version=$(version)
        euros=$(euros)
        book "$page" "$euros" "$version" > /dev/null
    done
}

echo "4. run workers for the rest, killing them (SIGKILL) after 0.2 s, 0.4 s and so on"
for tenths in 2 4 6 8; do
    work 2> /dev/null &
    sleep "0.$tenths"
    { kill -9 $! && wait $!; } 2> /dev/null || true
    echo "   booked up to offset $(field committed_offset "$(next_payment)"), the balance is $(euros) EUR"
done

echo "5. let the last worker finish: 210 EUR in 20 records, none lost or duplicated"
work
must '210' "   $(euros)"
must '"high_watermark":20' "$(call "$URL/broker/topics/$booked/0/records?offset=19")"

must '"deleted":true' "$(call -X DELETE "$URL/kv/examples/$balance")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$booked")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$payments")"
