#!/bin/sh
# Receive a GitHub webhook, then deliver it onwards with a new signature. Starts its own node, and needs curl and openssl.
set -eu
installed=$(dirname "$0")/../../.venv/bin  # by make serve
if [ -z "${AYDER:-}" ]; then AYDER=ayder PATH="$installed:$PATH"; fi
call() { curl -sS --fail-with-body -H "Authorization: Bearer $AYDER_TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

work=$(mktemp -d)
node=
trap '[ -z "$node" ] || { kill "$node"; wait "$node"; }; rm -rf "$work"' EXIT

# Send an event as GitHub does.
github() { # SECRET
    event='{"action":"opened","number":7}'
    signature=$(printf %s "$event" | openssl dgst -sha256 -hmac "$1" | sed 's/.* //')
    curl -sS "$url/hooks/github" -H 'Content-Type: application/json' -d "$event" \
        -H "X-Hub-Signature-256: sha256=$signature" -H 'X-GitHub-Delivery: 72d3162e' -H 'X-GitHub-Event: issues'
}

echo "1. start a node with two inbound hooks: one for GitHub, and one that stands in for your service"
openssl rand -hex 32 >"$work/github"
echo "whsec_$(openssl rand -base64 32)" >"$work/service"
cat >"$work/ayder.toml" <<END
[[webhooks.in]]
name = "github"
topic = "github.events"
scheme = "github"
secret_files = ["$work/github"]

[[webhooks.in]]
name = "service"
topic = "received"
scheme = "standard"
secret_files = ["$work/service"]
END
: >"$work/log"
$AYDER serve --config "$work/ayder.toml" --data "$work/data" --bind 127.0.0.1:0 >"$work/log" 2>&1 &
node=$!
until grep -q 'listens on' "$work/log"; do kill -0 $node; sleep 0.1; done
url=$(sed -n 's/.*listens on \(http[^ ]*\).*/\1/p' "$work/log")
AYDER_TOKEN=$(cat "$work/data/token")  # a node with inbound hooks generates its token, and refuses dev
export AYDER_TOKEN
must '"created":true' "$(call "$url/broker/topics" -d '{"name":"received"}')"

echo "2. a signed event is stored once, even if it is sent twice"
must '"duplicate":false' "$(github "$(cat "$work/github")")"
must '"duplicate":true' "$(github "$(cat "$work/github")")"

echo "3. an event with a wrong signature is rejected"
must '"error":"unauthorized"' "$(github guessed)"

echo "4. add an outbound hook, and make the node reload its settings now instead of within five seconds"
cat >>"$work/ayder.toml" <<END

[[webhooks.out]]
topic = "github.events"
group = "service"
url = "$url/hooks/service"
secret_files = ["$work/service"]
END
kill -HUP $node

echo "5. the event arrives with a valid signature, a webhook-id and its event type"
must '"x-github-event":"issues"' "$(call "$url/broker/topics/received/records?from=earliest&wait_ms=30000")"
$AYDER webhook ls -s "$url"
