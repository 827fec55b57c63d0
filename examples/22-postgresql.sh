#!/bin/sh
# Consume into PostgreSQL exactly once: one statement stores the rows and the cursor, so a crash loses or repeats nothing.
# Needs psql and a writable database, selected by PGHOST, PGUSER, PGDATABASE and similar variables.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
sql() { psql --no-psqlrc --quiet --tuples-only --no-align --set=ON_ERROR_STOP=1 "$@"; }

topic=sales-$$ schema=sales_$$
export PGOPTIONS="-c search_path=$schema -c client_min_messages=warning"
work=$(mktemp -d)
trap 'sql -c "DROP SCHEMA IF EXISTS $schema CASCADE"; rm -rf "$work"' EXIT
send() { seq "$1" "$2" | sed 's/.*/{"euro":&}/' | call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson"; }

# Read the next page from the stored cursor. Store it only if no other worker has moved the cursor meanwhile.
step() {
    cursor=$(sql -c "SELECT cursor FROM progress")
    call --max-time 10 --retry 2 --retry-all-errors -o "$2" "$URL/broker/topics/$topic/records?limit=40&wait_ms=$1&cursor=$cursor"
    sql --set=cursor="$cursor" --set=file="$2" <<'SQL'
\set page `cat :file`
WITH moved AS (
    UPDATE progress SET cursor = :'page'::jsonb->>'next_cursor' WHERE cursor = :'cursor' RETURNING :'page'::jsonb AS page
)
INSERT INTO sales
SELECT (one->>'partition')::int, (one->>'offset')::bigint, (one->>'value')::jsonb->>'euro'
FROM moved, jsonb_array_elements(page->'messages') AS one;
SQL
}
worker() { while :; do step 1000 "$work/$1"; done; }
stored() { sql -c "SELECT count(*) FROM sales"; }

echo "1. create two tables: the sales, and the cursor"
sql -c "CREATE SCHEMA $schema" -c "CREATE TABLE sales (partition int, at_offset bigint, euro text)" \
    -c "CREATE TABLE progress (cursor text)" -c "INSERT INTO progress VALUES ('')"

echo "2. produce two hundred sales"
must '"count":100' "$(send 1 100)"
must '"count":100' "$(send 101 200)"

echo "3. run two workers at once and kill them as soon as they have stored rows, while more sales arrive"
for round in 1 2 3 4 5; do
    before=$(stored) tries=300
    worker "$round-a" & a=$!
    worker "$round-b" & b=$!
    send $((200 + 20 * round - 19)) $((200 + 20 * round)) >"$work/receipt"
    until [ "$(stored)" -gt "$before" ]; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "$0: the workers store nothing" >&2; exit 1; }
    done
    kill -9 $a $b
    wait $a $b 2>/dev/null || :
    echo "   $(stored) are stored"
done

echo "4. run one more worker until it has caught up"
until grep -q '"count":0' "$work/last" 2>/dev/null; do step 0 "$work/last"; done

echo "5. each sale is stored once: check the count, the distinct positions and the sum of 1 to 300"
must '300|300|45150' "$(sql -c "SELECT count(*), count(DISTINCT (partition, at_offset)), sum(euro::int) FROM sales")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
