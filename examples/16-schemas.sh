#!/bin/sh
# Schemas: register and evolve a schema, enforce it on a topic, and decode with it in a query.
set -eu
[ -z "${BASH_VERSION:-}" ] || set +B  # the sh of macOS would expand the braces of JSON inside "$(...)"
URL=${URL:-http://127.0.0.1:1109} TOKEN=${TOKEN:-dev}
call() { curl -sS --fail-with-body -H "Authorization: Bearer $TOKEN" "$@"; }
refused() { curl -sS -H "Authorization: Bearer $TOKEN" "$@"; }
must() { case $2 in *"$1"*) echo "   $2" ;; *) echo "$0: expected $1 in: $2" >&2; exit 1 ;; esac; }

schema=reading-$$ topic=readings-$$
# Turn a list of fields into an Avro record schema for weather readings, quoted as a JSON string.
avro() { printf '{"type":"avro","schema":"{\\"type\\":\\"record\\",\\"name\\":\\"Reading\\",\\"fields\\":[%s]}"}' "$1"; }
station='{\"name\":\"station\",\"type\":\"string\"}' celsius='{\"name\":\"celsius\",\"type\":\"double\"}'
wind='{\"name\":\"wind_kmh\",\"type\":[\"null\",\"double\"],\"default\":null}' rain='{\"name\":\"rain_mm\",\"type\":\"double\"}'

echo "1. register the first version; registering it again returns the same version"
must '"version":1' "$(call -X PUT -d "$(avro "$station,$celsius")" "$URL/schemas/$schema")"
must '"created":false' "$(call -X PUT -d "$(avro "$station,$celsius")" "$URL/schemas/$schema")"

echo "2. create a topic that enforces the schema"
must '"created":true' "$(call -d "{\"name\":\"$topic\",\"partitions\":1,\"schema\":{\"name\":\"$schema\"}}" "$URL/broker/topics")"
must '"count":2' "$(call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson" <<'READINGS'
{"station":"Brocken","celsius":-3.4}
{"station":"Helgoland","celsius":9.1}
READINGS
)"

echo "3. one invalid value rejects its whole batch"
must '"record":1,"path":"$.celsius"' "$(refused --data-binary @- "$URL/broker/topics/$topic/produce-ndjson" <<'READINGS'
{"station":"Brocken","celsius":-3.1}
{"station":"Zugspitze","celsius":"cold"}
READINGS
)"
must '"high_watermark":2' "$(call "$URL/broker/topics/$topic")"

echo "4. a new field is compatible only if it has a default"
must '"compatible":false' "$(call -d "$(avro "$station,$celsius,$rain")" "$URL/schemas/$schema/check")"
must '"error":"schema_incompatible"' "$(refused -X PUT -d "$(avro "$station,$celsius,$rain")" "$URL/schemas/$schema")"
must '"version":2' "$(call -X PUT -d "$(avro "$station,$celsius,$wind")" "$URL/schemas/$schema")"

echo "5. new stations send the field, and old ones still work without it"
must '"count":2' "$(call --data-binary @- "$URL/broker/topics/$topic/produce-ndjson" <<'READINGS'
{"station":"Helgoland","celsius":8.9,"wind_kmh":62}
{"station":"Brocken","celsius":-2.8}
READINGS
)"

echo "6. a query that decodes with the registered schema fills in the default"
must '"rows":[{"station":"Brocken","wind_kmh":null},{"station":"Helgoland","wind_kmh":null},{"station":"Helgoland","wind_kmh":62.0},{"station":"Brocken","wind_kmh":null}]' \
    "$(call -d "{\"source\":{\"topic\":\"$topic\",\"partition\":0,\"decode\":{\"type\":\"avro\",\"schema\":\"$schema\",\"encoding\":\"json\",\"apply_defaults\":true}},
        \"transform\":{\"emit_rows\":9,\"left_fields\":[\"station\",\"wind_kmh\"]}}" "$URL/broker/query")"

echo "7. a schema that is in use cannot be deleted"
must '"error":"schema_in_use"' "$(refused -X DELETE "$URL/schemas/$schema")"
must '"deleted":true' "$(call -X DELETE "$URL/broker/topics/$topic")"
must '"versions":[1,2]' "$(call -X DELETE "$URL/schemas/$schema")"
