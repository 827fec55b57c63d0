#!/bin/sh
# Idempotency keys: retry a record or a batch without storing it twice.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

topic=payments-$$
produce="$URL/broker/topics/$topic/produce"

echo "1. send a payment"
must '"offset":0,"partition":0,' "$(call -d '10 EUR' "$produce?partition=0&idempotency_key=payment-1")"

echo "2. retry it, as after a lost response: the offset is the same, and duplicate is true"
must '"duplicate":true' "$(call -d '10 EUR' "$produce?partition=0&idempotency_key=payment-1")"

echo "3. retry it with the key in a header"
must '"duplicate":true' "$(call -H 'Idempotency-Key: payment-1' -d '10 EUR' "$produce?partition=0")"

echo "4. the same key with a different body is rejected"
must '"error":"idempotency_key_reused"' "$(curl -sS -H "Authorization: Bearer $TOKEN" -d '99 EUR' "$produce?partition=0&idempotency_key=payment-1")"

echo "5. send a batch to two partitions, twice"
batch='{"value":"20 EUR","key":"alice","partition":0}
{"json":{"amount":30},"key":"bob","partition":1,"headers":{"currency":"EUR"}}'
for duplicate in false true; do
    must "\"duplicate\":$duplicate,\"results\":" "$(call -H 'Content-Type: application/vnd.ayder.records+ndjson' \
        -d "$batch" "$produce-ndjson?idempotency_key=batch-1")"
done

echo "6. each record was stored once"
must '"high_watermark":2' "$(call "$URL/broker/topics/$topic/0/records")"
must '"value":"{\"amount\":30}"' "$(call "$URL/broker/topics/$topic/1/records")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
