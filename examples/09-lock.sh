#!/bin/sh
# A distributed lock: acquired with cas=0, renewed by version, and released by its TTL if the holder dies.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
refused() { curl -sS -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
field() { printf '%s\n' "$2" | sed "s/.*\"$1\":\([0-9]*\).*/\1/"; }

lock="$URL/kv/examples/locks/report-$$"

echo "1. ann acquires the lock for a minute, provided that it is free (cas=0)"
taken=$(call -X PUT -d ann "$lock?cas=0&ttl_ms=60000")
must '"durable":true' "$taken"
version=$(field cas "$taken")

echo "2. bob fails to acquire it, and gets the current version"
must "\"error\":\"cas_mismatch\"" "$(refused -X PUT -d bob "$lock?cas=0&ttl_ms=60000")"

echo "3. check who holds the lock, and for how long"
must 'ann' "   $(call -H 'Accept: application/octet-stream' "$lock")"
must '"ttl_ms":' "$(call "$lock/meta")"

echo "4. ann renews it, using her version as proof of ownership"
renewed=$(call -X PUT -H "If-Match: \"$version\"" -d ann "$lock?ttl_ms=300")
must '"expires_at_ms":' "$renewed"

echo "5. ann disappears; the lock expires, no earlier than its TTL, and bob acquires it"
tries=100
until taken=$(refused -X PUT -d bob "$lock?cas=0&ttl_ms=60000") && [ "${taken#*\"ok\":true}" != "$taken" ]; do
    tries=$((tries - 1))
    [ $tries -gt 0 ] || { echo "$0: the lock did not expire" >&2; exit 1; }
    sleep 0.1
done
must '"ok":true' "$taken"

echo "6. ann returns with a stale version, and can neither renew nor release bob's lock"
old=$(field cas "$renewed")
must '"error":"cas_mismatch"' "$(refused -X PUT -d ann "$lock?cas=$old&ttl_ms=60000")"
must '"error":"cas_mismatch"' "$(refused -X DELETE "$lock?cas=$old")"

echo "7. versions only increase, so they work as fencing tokens: $old < $(field cas "$taken")"
[ "$old" -lt "$(field cas "$taken")" ]

must '"deleted":true' "$(call -X DELETE "$lock?cas=$(field cas "$taken")")"
