#!/bin/sh
# Joins: match orders with payments on several fields within a minute; outer joins, pagination, and Avro with Protobuf.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

orders=orders-$$ payments=payments-$$
sides="\"left\":{\"topic\":\"$orders\",\"partition\":0},\"right\":{\"topic\":\"$payments\",\"partition\":0}"
join() { call -d "{$sides,$1}" "$URL/broker/join"; }
on='"on":{"left_keys":["shop","id"],"right_keys":["shop","order"]}'
emit='"left_fields":["total"],"right_fields":["paid"]'

echo "1. produce orders, and payments for most of them"
must '"count":4' "$(call --data-binary @- "$URL/broker/topics/$orders/produce-ndjson?partition=0" <<'ORDERS'
{"shop":"oslo","id":1,"total":120.00}
{"shop":"oslo","id":2,"total":18.50}
{"shop":"rome","id":1,"total":77.25}
{"shop":"oslo|rome","id":3,"total":5.00}
ORDERS
)"
must '"count":4' "$(call --data-binary @- "$URL/broker/topics/$payments/produce-ndjson?partition=0" <<'PAYMENTS'
{"shop":"oslo","order":1,"paid":100.00}
{"shop":"rome","order":1,"paid":77.25}
{"shop":"oslo","order":1,"paid":20.00}
{"shop":"oslo","order":"2","paid":18.50}
PAYMENTS
)"

echo "2. inner join on shop and number; keys are typed, so 2 is not \"2\""
found=$(join "$on,\"emit\":{$emit}")
must '"rows":3' "$found"
must '"left":{"total":120.00},"right":{"paid":20.00}' "$found"

echo "3. a left join includes unpaid orders"
must '"outer_left":2' "$(join "$on,\"join\":{\"type\":\"left\"},\"emit\":{$emit}")"

echo "4. a full join also includes the unmatched payment whose number is a string"
must '"outer_right":1' "$(join "$on,\"join\":{\"type\":\"full\"},\"emit\":{$emit,\"missing_as\":\"empty\"}")"

echo "5. fetch one row at a time, continuing from next_offsets and next_skip_rows"
must '"next_offsets":{"left":0,"right":0},"next_skip_rows":1' "$(join "$on,\"emit\":{$emit,\"max_rows\":1}")"
must '"next_offsets":{"left":2,"right":0},"next_skip_rows":0' "$(join "$on,\"emit\":{$emit,\"max_rows\":1,\"skip_rows\":1}")"

echo "6. create a topic of binary Avro and one of binary Protobuf, each with a schema of the same name"
avro=avro_$$ protobuf=protobuf_$$
must '"version":1' "$(call -X PUT "$URL/schemas/$avro" -d '{"type":"avro","schema":
    {"type":"record","name":"Order","fields":[{"name":"id","type":"long"},{"name":"item","type":"string"}]}}')"
must '"version":1' "$(call -X PUT "$URL/schemas/$protobuf" -d '{"type":"protobuf","schema":
    "syntax = \"proto3\"; message Payment { int64 order_id = 1; string card = 2; }"}')"
for name in $avro $protobuf; do
    must '"created":true' "$(call "$URL/broker/topics" -d "{\"name\":\"$name\",\"schema\":{\"name\":\"$name\",\"encoding\":\"binary\"}}")"
done

echo "7. send JSON, which the node encodes by each topic's schema"
must '"ok":true' "$(call --data-binary @- "$URL/broker/transaction" <<RECORDS
{"operations":[
    {"produce":{"topic":"$avro","encode":true,"json":{"id":1,"item":"lamp"}}},
    {"produce":{"topic":"$protobuf","encode":true,"json":{"order_id":1,"card":"visa"}}}]}
RECORDS
)"

echo "8. join Avro with Protobuf"
sides="\"left\":{\"topic\":\"$avro\"},\"right\":{\"topic\":\"$protobuf\"}"
on='"on":{"left_key":"id","right_key":"order_id"}'
emit='"left_fields":["item"],"right_fields":["card"]'
must '"left":{"item":"lamp"},"right":{"card":"visa"}' "$(join "$on,\"emit\":{$emit}")"

for topic in $orders $payments $avro $protobuf; do
    must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
done
for schema in $avro $protobuf; do
    must '"ok":true' "$(call -X DELETE "$URL/schemas/$schema")"
done
