#!/bin/sh
# Live configuration: list the keys, watch for changes, and resume after a disconnect without missing any.
set -eu
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   ok: $1" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }
set_to() { call -X PUT -d "$2" "$space/$prefix/$1" >/dev/null; }

space="$URL/kv/examples" prefix=config-$$
seen=$(mktemp)
watcher=
trap 'rm -f "$seen"; [ -z "$watcher" ] || kill "$watcher" 2>/dev/null || :' EXIT
await() {
    tries=100
    until grep -q "$1" "$seen"; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "$0: $1 did not come" >&2; exit 1; }
        sleep 0.1
    done
}
watch() { # REVISION; print the changes after it
    curl -sS -N -H "Authorization: Bearer $TOKEN" -H 'Accept: text/event-stream' -H "Last-Event-ID: $1" \
        "$space?watch=1&prefix=$prefix/" >"$seen" &
    watcher=$!
}

echo "1. list the current configuration and its revision"
set_to theme blue
set_to limits/daily 10
listed=$(call "$space?prefix=$prefix/&values=1")
must "\"key\":\"$prefix/limits/daily\"" "$listed"
revision=${listed##*\"revision\":} revision=${revision%%,*}

echo "2. watch from that revision: changes arrive immediately, with values in base64"
watch "$revision"
set_to theme green
await "$(printf green | base64)"
sed 's/^/   /' "$seen"

echo "3. deletions and expiries are reported too"
call -X DELETE "$space/$prefix/limits/daily" >/dev/null
call -X PUT -d 'maintenance at noon' "$space/$prefix/notice?ttl_ms=200" >/dev/null
await '"type":"delete"'
await '"type":"expire"'

echo "4. after a disconnect, the last event id resumes the watch, on any node of a cluster"
kill "$watcher" && wait "$watcher" 2>/dev/null || :
watcher=
last=$(sed -n 's/^id: //p' "$seen" | tail -n 1)
set_to theme red
set_to limits/daily 20
watch "$last"
await "$(printf 20 | base64)"
must "$(printf red | base64)" "$(cat "$seen")"
case $(cat "$seen") in *expire*) echo "$0: a change came twice" >&2; exit 1 ;; esac

echo "5. without a stream, long-poll for the next change"
must '"type":"put"' "$(call "$space?watch=1&prefix=$prefix/&since=$last&wait_ms=1000")"

for key in theme limits/daily; do call -X DELETE "$space/$prefix/$key" >/dev/null; done
