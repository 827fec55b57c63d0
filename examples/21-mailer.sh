#!/bin/sh
# A mailer: temporary failures are retried, and permanent ones are dead-lettered and redriven after a fix.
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

topic=mails-$$ dead=mails-dead-$$
queue="$URL/broker/queue/$topic/mailer"
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT

# The retry of a report that has arrived gets 409. If none arrives, the lease expires and the record is delivered again.
report() { retry call "$queue/$1" -d "$2" >/dev/null || true; }

# An empty receive is not enough: the records of a lost response stay leased for a while.
is_drained() { retry call "$queue" | grep -q '"ready":0,"in_flight":0,"delayed":0,"dead"'; }

# Send mail until none is left. The record key is the recipient, and the value is the text. If a mailer dies
# between sending and acknowledging, the next one resends with the same Message-ID, so the duplicate can be detected.
mailer() {
    until is_drained; do
        mail=$(retry call -X POST "$queue/receive?limit=1&wait_ms=500&encoding=b64")
        case $mail in *'"count":0'*) continue ;; esac
        receipts="{\"receipts\":[\"$(field receipt "$mail")\"]"
        to=$(field key_b64 "$mail" | base64 -d)@example.org
        {
            printf 'From: shop@example.org\r\nTo: %s\r\nMessage-ID: <%s@example.org>\r\n' "$to" "$topic-$(field offset "$mail")"
            printf 'Subject: Your order\r\n\r\n%s\r\n' "$(field value_b64 "$mail" | base64 -d)"
        } >"$work/mail"
        if curl -sS --max-time 10 --mail-from shop@example.org --mail-rcpt "$to" -T "$work/mail" "$smtp" 2>"$work/reason"; then
            report ack "$receipts}"
        else
            echo "   attempt $(field attempt "$mail") for $to: $(cat "$work/reason")"
            report nack "$receipts,\"reason\":\"$(tr -d '"\\\n' <"$work/reason")\"}"
        fi
    done
}

echo "1. start a mail server with mailboxes for ann and ben"
mkdir "$work/boxes" "$work/boxes/ann" "$work/boxes/ben"
python3 "$(dirname "$0")/services/mail_server.py" "$work/boxes" >"$work/url" 2>"$work/log" &
server=$!
until [ -s "$work/url" ]; do kill -0 $server; sleep 0.1; done
smtp=$(cat "$work/url")

echo "2. allow three attempts per message, half a second apart, before dead-lettering it"
must '"created":true' "$(call "$URL/broker/topics" -d "{\"name\":\"$topic\",\"partitions\":1}")"
must '"max_attempts":3' "$(call -X PUT "$queue" -d "{\"max_attempts\":3,\"backoff_ms\":[500],\"dead_letter\":\"$dead\"}")"

echo "3. queue four messages, one of them to cho, who has no mailbox"
for to in ann ben cho ann; do
    must '"durable":true' "$(call "$URL/broker/topics/$topic/produce?key=$to" -d "Dear $to, it is on its way.")"
done
mailer

echo "4. three were sent, and the dead letter of the fourth gives the reason"
must '3' "   $(find "$work/boxes" -type f | wc -l)"
must '550' "$(call "$URL/broker/topics/$dead/records")"

echo "5. create cho's mailbox and redrive the failed message"
mkdir "$work/boxes/cho"
must '"redriven":1' "$(call "$queue/redrive" -d '{"filter":{"field":"reason","op":"contains","value":"550"}}')"
mailer
must 'Dear cho' "   $(tail -n 1 "$work/boxes/cho/0")"

must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$dead")"
