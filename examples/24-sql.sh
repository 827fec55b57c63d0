#!/bin/sh
# SQL and export: join two topics with DuckDB, and download a topic as NDJSON. Needs the `sql` extra.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
installed=$(dirname "$0")/../.venv/bin  # by make serve
if [ -z "${AYDER:-}" ]; then AYDER=ayder PATH="$installed:$PATH"; fi
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

orders=orders_$$ users=users_$$

echo "1. produce orders and users"
must '"count":3' "$(printf '%s\n' '{"user":"ann","amount":5}' '{"user":"bob","amount":2}' '{"user":"ann","amount":4}' |
    call --data-binary @- "$URL/broker/topics/$orders/produce-ndjson?partition=0")"
must '"ok":true' "$(call -d '{"city":"Oslo"}' "$URL/broker/topics/$users/produce?key=ann")"
must '"ok":true' "$(call -d '{"city":"Lima"}' "$URL/broker/topics/$users/produce?key=bob")"

echo "2. join the orders with the users' record keys, and find the top city"
must '{"city":"Oslo","total":9}' "$(AYDER_TOKEN=$TOKEN $AYDER sql -s "$URL" -o json "
    select city, sum(amount) as total from $orders o join $users u on o.user = u._key
    group by city order by total desc limit 1")"

echo "3. export the records of one key, with their metadata"
must '"key":"bob","value":{"city":"Lima"}' "$(call "$URL/broker/topics/$users/export?key=bob&metadata=1")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$orders")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$users")"
