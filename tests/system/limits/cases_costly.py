"""The most expensive bodies that the other cases do not reach. Only the cost tests send them."""

from __future__ import annotations

import base64
import hmac
import json
from urllib.parse import quote

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.support.sqs import signed_headers
from tests.system.limits.api import TYPED
from tests.system.limits.cases_queues import QUEUE, RECEIPTS, leased
from tests.system.limits.cases_webhooks import SECRET
from tests.system.limits.generator import KIB, MIB, PRODUCE_BODY, Case, OneOf, Request, compact

COSTLY: list[Case] = []
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
SQS = ("POST /", "POST /123456789012/{queue}")
TOPIC = "POST /broker/topics/{topic}"


def costly(*routes, **parameters):
    """Like ``case``. A request that must be refused, or may be, sets ``beyond``."""

    def register(build):
        COSTLY.extend(Case(route, build, parameters, PRODUCE_BODY, heavy=True) for route in routes)
        return build

    return register


def repeated(start, item, end, size):
    return start + item * ((size - len(start) - len(end)) // len(item)) + end


FILLERS = {
    "objects": lambda size: repeated(b"[", b"{},", b"{}]", size),
    "strings": lambda size: repeated(b"[", b'"ab",', b'""]', size),
    "numbers": lambda size: repeated(b"[", b"0.1,", b"0]", size),
    "keys": lambda size: b"{%b}" % b",".join(b'"%06x":""' % at for at in range((size - 2) // 12)),
    "nesting": lambda size: repeated(b"[", b"[" * 800 + b"]" * 800 + b",", b"0]", size),
    "escapes": lambda size: repeated(b'"', rb"\\\"\u00e9\n", b'"', size),
    "accents": lambda size: repeated('"😀'.encode(), "é,[".encode(), b'"', size),
    "unfinished": lambda size: repeated(b"[", b'"a",\n', b"", size),
}
"""Functions that return JSON of at most the given size, each expensive in another way."""
FILLER = OneOf(*FILLERS)


# -- SQS --------------------------------------------------------------------------------------------------------------
def sqs_path(api):
    name, body = api.name(), compact({"QueueName": "costs"})
    api.ok("POST", "/", body, signed_headers("CreateQueue", body, host="localhost"))
    return "/" if api.route == "POST /" else f"/123456789012/{name}"


def sqs_form(api, form, *, beyond):
    method, path = api.route.split()[0], sqs_path(api)
    request = AWSRequest(method, f"http://localhost{path}", {"Host": "localhost", **FORM}, b"QueueUrl=costs&" + form)
    SigV4Auth(Credentials("dev", "dev"), "sqs", "us-east-1").add_auth(request)
    return Request(path, request.data, dict(request.headers.items()), beyond=beyond)


def sqs_json(api, operation, body, *, beyond):
    path = sqs_path(api)
    return Request(path, body, signed_headers(operation, body, host="localhost", target=path), beyond=beyond)


@costly(*SQS, "GET /123456789012/{queue}", text=OneOf("accents", "spaces", "percent signs", "broken escapes", "not UTF-8"))
def sqs_form_message(api, text):
    message = {
        "accents": b"%C3%A9" * (MIB // 2),
        "spaces": b"%F0%9F%98%80" + b"+" * (MIB - 4),
        "percent signs": b"%" * 4_190_000,
        "broken escapes": b"%=" * 2_090_000,
        "not UTF-8": b"%FF" * MIB,
    }[text]
    return sqs_form(api, b"Action=SendMessage&MessageBody=" + message, beyond=text not in ("accents", "spaces"))


@costly(SQS[0], size=OneOf(4 * KIB, 4 * MIB), shape=OneOf("separators", "paths", "names", "batch"))
def sqs_form_parameters(api, size, shape):
    action, room = b"Action=SendMessageBatch", size - 100
    count = min(1990, room // 8)
    entry = b"&SendMessageBatchRequestEntry.%d.Id=%d&SendMessageBatchRequestEntry.%d.MessageBody=%b"
    form = {
        "separators": lambda: b"&" * room,
        "paths": lambda: b"".join((b"&%x" % at).ljust(room // count, b".") for at in range(count)),
        "names": lambda: b"".join((b"&%x%%41" % at).ljust(room // count, b"%") for at in range(count)),
        "batch": lambda: b"".join(entry % (at, at, at, b"%0A" * (min(room, 3 * MIB) // 30 - 30)) for at in range(1, 11)),
    }[shape]()
    return sqs_form(api, action + form, beyond=shape != "batch")


@costly(SQS[0], text=OneOf("\\u00e9", "\\ud83d\\ude00", '\\"', ",", "\\ud800"))
def sqs_json_batch(api, text):
    count = MIB // 10 // len(json.loads(f'"{text}"').encode(errors="surrogatepass"))
    entries = ",".join(f'{{"Id":"{at}","MessageBody":"{text * count}"}}' for at in range(10))
    return sqs_json(api, "SendMessageBatch", f'{{"QueueUrl":"costs","Entries":[{entries}]}}'.encode(), beyond=False)


@costly(SQS[0], filler=FILLER, operation=OneOf("SendMessageBatch", "TagQueue"), size=OneOf(128 * KIB, 4 * MIB))
def sqs_json_filler(api, filler, operation, size):
    """The null makes the decoder build the ignored field."""
    body = b'{"QueueUrl":"costs","Entries":null,"Tags":null,"Ignored":%b}' % FILLERS[filler](size - 100)
    return sqs_json(api, operation, body, beyond=True)


# -- webhooks ---------------------------------------------------------------------------------------------------------
@costly("POST /hooks/{name}", filler=FILLER, size=OneOf(64 * KIB, PRODUCE_BODY))
def hook_form(api, filler, size):
    body = b"payload=" + quote(FILLERS[filler]((size - 8) // 3), safe="").encode()
    headers = {"X-Hub-Signature-256": "sha256=" + hmac.new(SECRET.encode(), body, "sha256").hexdigest(), **FORM}
    return Request("/hooks/form", body, headers, beyond=filler == "unfinished")


@costly("POST /hooks/{name}/{secret}", filler=FILLER, field=OneOf("data", "source"))
def structured_cloud_event(api, filler, field):
    body = b'{"id":"1","%b":%b}' % (field.encode(), FILLERS[filler](PRODUCE_BODY - 100))
    return Request(f"/hooks/url/{SECRET}", body, {"Content-Type": "application/cloudevents+json"}, beyond=True)


# -- batches ----------------------------------------------------------------------------------------------------------
@costly(f"{TOPIC}/produce-ndjson", filler=FILLER, field=OneOf("json", "value", "headers"))
def typed_record_filler(api, filler, field):
    body = b'{"%b":%b}' % (field.encode(), FILLERS[filler](PRODUCE_BODY - 100))
    return Request(f"/broker/topics/{api.shared_topic()}/produce-ndjson", body, TYPED, beyond=True)


@costly(f"{TOPIC}/produce-ndjson", cell=OneOf(",", '""', "é,\n", "1,"))
def csv_filler(api, cell):
    body = (
        repeated(b'a,b\n"', cell.encode(), b'",1', PRODUCE_BODY) if cell != "1," else repeated(b"", b"1,", b"\n1", PRODUCE_BODY)
    )
    return Request(f"/broker/topics/{api.shared_topic()}/produce-ndjson?format=csv", body, beyond=True)


@costly("POST /broker/transaction", filler=FILLER, field=OneOf("json", "value", "headers"))
def transaction_filler(api, filler, field):
    record = b'"topic":"%b","%b":%b' % (api.shared_topic().encode(), field.encode(), FILLERS[filler](PRODUCE_BODY - 200))
    return Request("/broker/transaction", b'{"operations":[{"produce":{%b}}]}' % record, beyond=True)


@costly("POST /broker/commit", filler=FILLER, start=OneOf(b"", b'{"cursor":'))
def commit_filler(api, filler, start):
    return Request("/broker/commit", start + FILLERS[filler](PRODUCE_BODY - 200) + b"}" * bool(start), beyond=True)


# -- schemas ----------------------------------------------------------------------------------------------------------
def topic_of_items(api, kind, encoding, fields):
    """Return a topic whose values are a list of records, each with so many optional fields."""
    names = [f"a_long_field_name_{at}" for at in range(1, fields + 1)]
    if kind == "proto":
        item = "".join(f"string {name}={at};" for at, name in enumerate(names, 1))
        schema = {"schema": f'syntax="proto3";message P{{repeated I items=1;message I{{{item}}}}}'}
    else:
        item = {"type": "record", "name": "I", "fields": [{"name": name, "type": "string", "default": ""} for name in names]}
        items = {"name": "items", "type": {"type": "array", "items": item}}
        schema = {"schema": compact({"type": "record", "name": "P", "fields": [items]}).decode()}
    api.ok("PUT", f"/schemas/{kind}{fields}", {"type": kind, **schema})
    return api.topic(schema={"name": f"{kind}{fields}", "encoding": encoding})


def items(kind, encoding, fields, count):
    """Return a value for ``topic_of_items`` with ``count`` empty records."""
    if encoding == "json":
        return b'{"items":[%b]}' % b",".join([b"{}"] * count)
    return b"\n\0" * count if kind == "proto" else (b"\2" + bytes(fields)) * count + b"\0"


WIDE = {"kind": OneOf("proto", "avro"), "encoding": OneOf("binary", "json"), "fields": OneOf(29, 900)}
CONVERTING = [f"{TOPIC}/{action}" for action in ("decode", "encode", "encode-batch", "produce")]


@costly(f"{TOPIC}/decode", kind=WIDE["kind"])
def values_that_expand(api, kind, encoding="binary", fields=29):
    value = base64.b64encode(items(kind, encoding, fields, 2500 // fields)).decode()
    return Request(
        f"/broker/topics/{topic_of_items(api, kind, encoding, fields)}/decode", {"values_b64": [value] * 1000}, beyond=True
    )


@costly(*CONVERTING, **WIDE, size=OneOf(16 * KIB, MIB))
def value_of_many_items(api, kind, encoding, fields, size):
    topic, action = topic_of_items(api, kind, encoding, fields), api.route.rpartition("/")[2]
    sent_as = "json" if action.startswith("encode") else encoding
    value = items(kind, sent_as, fields, (size - 20) // (3 if sent_as == "json" else len(items(kind, sent_as, fields, 1))))
    body = {"values_b64": [base64.b64encode(value).decode()] * 5} if action in ("decode", "encode-batch") else value
    return Request(f"/broker/topics/{topic}/{action}", body, beyond=True)


@costly(*CONVERTING, filler=FILLER, kind=OneOf("proto", "avro"))
def checked_filler(api, filler, kind):
    topic, action = topic_of_items(api, kind, "json", 29), api.route.rpartition("/")[2]
    value = b'{"items":%b}' % FILLERS[filler](MIB - 20)
    body = {"values_b64": [base64.b64encode(value).decode()] * 5} if action in ("decode", "encode-batch") else value
    return Request(f"/broker/topics/{topic}/{action}", body, beyond=True)


@costly(f"{TOPIC}/decode", length=OneOf(240, 1500, 60_000))
def values_with_a_long_field_name(api, length):
    schema = f'syntax="proto3";message P{{repeated I items=1;message I{{int32 {"n" * length}=1;}}}}'
    api.ok("PUT", f"/schemas/long{length}", {"type": "proto", "schema": schema})
    topic = api.topic(schema={"name": f"long{length}", "encoding": "binary"})
    return Request(
        f"/broker/topics/{topic}/decode", {"values_b64": [base64.b64encode(b"\n\0" * 6000).decode()] * 10}, beyond=True
    )


@costly(f"{TOPIC}/decode", filler=FILLER, size=OneOf(MIB, 5 * MIB))
def decoded_filler(api, filler, size):
    value = b"\n" + FILLERS[filler](size - 1)
    return Request(f"/broker/topics/{api.shared_topic()}/decode", {"values_b64": [base64.b64encode(value).decode()]})


@costly(*(f"POST {QUEUE}/{verb}" for verb in ("ack", "nack", "extend", "receive")), count=OneOf(2700, RECEIPTS))
def stale_receipts(api, count):
    """The response lists each one. The smaller body is just below the size that is decoded in a thread."""
    (queue, held), verb = leased(api, count), api.route.rpartition("/")[2]
    api.ok("POST", f"{queue}/ack", {"receipts": held})
    return Request(f"{queue}/{verb}", {"ack" if verb == "receive" else "receipts": held}, beyond=True)
