"""Cases for the schema registry, and for values that are checked against a schema."""

from __future__ import annotations

from tests.schemas.large_schemas import avro_chain, avro_nested, avro_wide, nested_message, proto_chain, proto_nested, proto_wide
from tests.system.limits.generator import KIB, KV_BODY, MIB, NAME, PRODUCE_BODY, OneOf, Range, Request, case

REGISTER = ("PUT /schemas/{name}", "POST /schemas/{name}/check")
STRING = {"type": "avro", "schema": '"string"'}


def registration(api, kind, text, name=8, **fields):
    """Build a registration request, with a check that a topic and a query can then use the schema."""
    schema = api.name(name)

    def use(_response):
        topic = api.topic(schema={"name": schema})
        reply = api.send("POST", f"/broker/topics/{topic}/produce", b"{}")
        assert reply.status in (200, 422), reply.body
        api.ok("POST", "/broker/query", {"source": {"topic": topic, "decode": {"type": kind, "schema": schema}}})

    method, template = api.route.split()
    return Request(
        template.format(name=schema), {"type": kind, "schema": text, **fields}, verify=use if method == "PUT" else None
    )


@case(*REGISTER, body_limit=KV_BODY, name=Range(NAME, 8), size=Range(64 * KIB, 100), character=OneOf("d", "\xe9"))
def schema_text(api, name, size, character):
    """The limit counts bytes, so it is reached with fewer characters if they are not ASCII."""
    start = '{"type":"string","doc":"'
    doc = character * ((size - len(start) - 2) // len(character.encode()))
    text = f'{start}{doc}"}}'
    return registration(api, "avro", text + " " * (size - len(text.encode())), name)


@case(REGISTER[0], body_limit=KV_BODY, levels=Range(16))
def nested_avro(api, levels):
    return registration(api, "avro", avro_nested(levels))


@case(REGISTER[0], body_limit=KV_BODY, levels=Range(64, 3))
def avro_references(api, levels):
    return registration(api, "avro", avro_chain(levels))


@case(REGISTER[0], body_limit=KV_BODY, parts=Range(2000, 10))
def wide_avro(api, parts):
    return registration(api, "avro", avro_wide(parts))


@case(REGISTER[0], body_limit=KV_BODY, levels=Range(16))
def nested_protobuf(api, levels):
    return registration(api, "proto", proto_nested(levels))


@case(REGISTER[0], body_limit=KV_BODY, levels=Range(1000, 65))
def protobuf_references(api, levels):
    """References have no depth limit, but each level uses two of the 2,000 allowed parts: a message and a field."""
    return registration(api, "proto", proto_chain(levels), message="M0")


@case(REGISTER[0], body_limit=KV_BODY, parts=Range(2000, 10))
def wide_protobuf(api, parts):
    return registration(api, "proto", proto_wide(parts))


@case("DELETE /schemas/{name}", name=Range(NAME, 8))
def delete_schema(api, name):
    schema = api.name(min(name, NAME))
    api.ok("PUT", f"/schemas/{schema}", STRING)
    return Request(f"/schemas/{schema.ljust(name, '_')}")


@case("PUT /broker/topics/{topic}/schema", name=Range(NAME, 8), version=Range(1, minimum=1))
def set_topic_schema(api, name, version):
    schema, topic = api.name(min(name, NAME)), f"/broker/topics/{api.shared_topic()}"
    api.ok("PUT", f"/schemas/{schema}", STRING)
    return Request(f"{topic}/schema", {"name": schema.ljust(name, "_"), "version": version}, watch=(topic,))


@case("DELETE /broker/topics/{topic}/schema", name=Range(NAME, 8))
def remove_topic_schema(api, name):
    api.ok("PUT", "/schemas/string", STRING)
    topic = api.topic(name_length=min(name, NAME), schema={"name": "string"})
    return Request(f"/broker/topics/{topic.ljust(name, '_')}/schema", watch=(f"/broker/topics/{topic}",))


@case("POST /broker/topics/{topic}/decode", body_limit=PRODUCE_BODY, values=Range(1000))
def decoded_values(api, values):
    return Request(f"/broker/topics/{api.shared_topic()}/decode", {"values_b64": ["MQ=="] * values})


@case("POST /broker/topics/{topic}/encode", body_limit=PRODUCE_BODY, size=Range(MIB, 2))
def encoded_value(api, size):
    api.ok("PUT", "/schemas/string", STRING)
    topic = api.topic(schema={"name": "string", "encoding": "binary"})
    return Request(f"/broker/topics/{topic}/encode", b'"' + b"v" * (size - 2) + b'"')


@case("POST /broker/topics/{topic}/encode-batch", body_limit=PRODUCE_BODY, values=Range(1000))
def encoded_values(api, values):
    api.ok("PUT", "/schemas/string", STRING)
    topic = api.topic(schema={"name": "string", "encoding": "binary"})
    return Request(f"/broker/topics/{topic}/encode-batch", {"values_b64": ["InYi"] * values})


@case("POST /broker/topics/{topic}/produce", body_limit=PRODUCE_BODY, size=Range(MIB, 2))
def checked_value(api, size):
    api.ok("PUT", "/schemas/string", STRING)
    return Request(f"/broker/topics/{api.topic(schema={'name': 'string'})}/produce", b'"' + b"v" * (size - 2) + b'"')


@case("POST /broker/topics/{topic}/produce", body_limit=PRODUCE_BODY, messages=Range(100, 0), encoding=OneOf("json", "binary"))
def nested_protobuf_value(api, messages, encoding):
    """Nest ``messages`` messages inside the outermost one."""
    api.ok("PUT", "/schemas/chain", {"type": "proto", "schema": proto_chain(200), "message": "M0"})
    value = b'{"n":' * messages + b"{}" + b"}" * messages if encoding == "json" else nested_message(messages)
    return Request(f"/broker/topics/{api.topic(schema={'name': 'chain', 'encoding': encoding})}/produce", value)
