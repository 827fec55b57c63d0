"""Sends and jobs create OpenTelemetry spans and propagate their context."""

import subprocess
import sys
from contextlib import suppress

import anyio
import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.propagators.textmap import TextMapPropagator, default_getter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ayder.client import AsyncClient, Client, Invalid, Message, NotFound, tracing
from ayder.client.requests.retry_policy import Call, json_of
from ayder.client.testing import running_node
from tests.client.fake_cluster import FakeCluster, answer

PARENT = f"00-{'1' * 32}-{'2' * 16}-01"


@pytest.fixture
def spans(monkeypatch):
    """Return a function that lists the finished spans. The global provider, which can be set only once, is left alone."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(tracing._api(), "tracer", provider.get_tracer("ayder.client"))
    return exporter.get_finished_spans


def in_transaction(client, name, **more):
    with client.transaction(**more) as changes:
        changes.send(name, "x")


def with_producer(client, name):
    with client.topic(name).producer() as producer:
        producer.send("x")


SENDS = {
    "send": lambda client, name, **more: client.topic(name).send("x", **more),
    "delayed": lambda client, name, **more: client.topic(name).send("x", delay=0, headers={"a": "b"}, **more),
    "batch": lambda client, name, **more: client.topic(name).send_batch(["x"], **more),
    "transaction": in_transaction,
}


class Capitals(TextMapPropagator):
    fields = frozenset({"X-Span"})

    def inject(self, carrier, context=None, setter=None):
        span = trace.get_current_span(context).get_span_context()
        carrier["X-Span"] = f"{span.trace_id}-{span.span_id}"

    def extract(self, carrier, context=None, getter=default_getter):
        assert "X-Span" in getter.keys(carrier)
        span = trace.SpanContext(*map(int, getter.get(carrier, "X-Span")[0].split("-")), True, trace.TraceFlags(1))
        return trace.set_span_in_context(trace.NonRecordingSpan(span), context)


@pytest.mark.sampled
@pytest.mark.parametrize("way", [*SENDS, "producer"])
def test_a_handler_continues_the_trace_with_any_propagator(ayder, spans, monkeypatch, way):
    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", Capitals())
    name, seen = f"capitals-{way}", []
    ayder.topic(name).create(1)
    SENDS.get(way, with_producer)(ayder, name)
    ayder.queue(name, "g").run(lambda job: seen.append(trace.get_current_span().get_span_context()), follow=False)
    sent, processed = spans()
    assert (seen, processed.parent.span_id) == ([processed.context], sent.context.span_id)


@pytest.mark.parametrize("way", SENDS)
def test_no_propagator_affects_deduplication(ayder, spans, monkeypatch, way):
    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", Capitals())
    name = f"capitals-twice-{way}"
    ayder.topic(name).create(1)
    for _ in range(2):
        SENDS[way](ayder, name, idempotency_key=name)
    assert len(list(ayder.topic(name).read())) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("way", [*SENDS, "producer"])
def test_a_job_continues_the_trace_of_its_record(ayder, spans, way):
    name = f"traced-{way}"
    ayder.topic(name).create(1)
    SENDS.get(way, with_producer)(ayder, name)
    with next(ayder.queue(name, "g").jobs(follow=False)):
        current = trace.get_current_span().get_span_context()
    assert not trace.get_current_span().get_span_context().is_valid
    sent, processed = spans()
    assert (sent.name, sent.kind) == (f"{'create' if way == 'producer' else 'send'} {name}", trace.SpanKind.PRODUCER)
    assert (processed.name, processed.kind, processed.context) == (f"process {name}", trace.SpanKind.CONSUMER, current)
    assert processed.parent.span_id == processed.links[0].context.span_id == sent.context.span_id
    assert processed.attributes["messaging.system"] == "ayder"
    assert processed.attributes["messaging.consumer.group.name"] == "g"
    assert processed.status.is_ok


@pytest.mark.parametrize("way", SENDS)
def test_tracing_does_not_change_what_counts_as_a_retry(ayder, spans, way, monkeypatch):
    name = f"retried-{way}"
    ayder.topic(name).create(1)
    with monkeypatch.context() as patch:
        patch.setattr(tracing, "is_enabled", lambda: False)
        SENDS[way](ayder, name, idempotency_key="k")
    SENDS[way](ayder, name, idempotency_key="k")
    assert len(spans()) == len(list(ayder.topic(name).read())) == 1


def test_a_records_own_headers_take_precedence(ayder, spans):
    topic, own, full = ayder.topic("own-trace"), {"traceparent": PARENT}, {str(number): "v" for number in range(64)}
    topic.send_batch([Message("x", headers=own)], partition=0)
    topic.send("x", headers=full, partition=0)
    assert [record.headers for record in topic.read()] == [{"traceparent": PARENT}, full]
    assert own == {"traceparent": PARENT}


def test_a_node_that_allows_few_headers_gets_the_record_without_its_context(spans):
    too_many = answer(400, {"error": "invalid_request", "message": "the record has 2 headers; the maximum is 1"})
    nodes = FakeCluster(a=[too_many, answer(200, {"ok": True})])
    assert nodes.run(tracing.traced_send(nodes.policy(), Call("POST", "/", json_of), "t", [Message("x")])) == {"ok": True}
    assert ["ayder-header-traceparent" in request.headers for request in nodes.asked] == [True, False]


@pytest.mark.soak
def test_tracing_never_makes_a_record_exceed_a_low_header_limit(spans):
    with running_node(topics__max_headers_per_record=1) as node, Client(node.url, token="dev") as client:
        topic, own = client.topic("few-headers"), {"a": "b"}
        topic.send("x", headers=own)
        topic.send_batch([Message("x", headers=own)])
        with client.transaction() as changes:
            changes.send(topic.name, "x", headers=own)
        with topic.producer() as producer:
            producer.send("x", headers=own)
        assert [record.headers for record in topic.read()] == [own] * 4
        with pytest.raises(Invalid), topic.producer() as producer:
            producer.send("x", headers={"a": "b", "c": "d"})


def test_failures_are_errors(ayder, spans):
    topic = ayder.topic("traced-failures")
    topic.send_batch([Message("raise", headers={"traceparent": "invalid"}), "retry", "release"], partition=0)
    with pytest.raises(NotFound):
        topic.send("x", partition=999)
    jobs = ayder.queue(topic.name, "g").jobs(follow=False, batch=3)
    for job in [next(jobs) for _ in range(3)]:
        with suppress(KeyError), job:
            {"retry": job.retry, "release": job.release}[job.text]()
    errors = [span.attributes.get("error.type") for span in spans()]
    assert errors == [None, "partition_not_found", "KeyError", "nacked", None]
    assert [span.status.is_ok for span in spans()] == [error is None for error in errors]


@pytest.mark.parametrize("library", ["trio", "asyncio"])
def test_async_jobs_get_the_span_and_baggage_and_pass_them_on(ayder_node, spans, library, caplog):
    name = f"traced-{library}"

    async def main():
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            token = context.attach(baggage.set_baggage("tenant", "a"))
            await client.topic(name).send("x")
            context.detach(token)
            async for job in client.queue(name, "g").jobs(follow=False):
                async with job:
                    assert baggage.get_baggage("tenant") == "a"
                    await client.topic(f"{name}.next").send("y")
            assert baggage.get_baggage("tenant") is None

    anyio.run(main, backend=library)
    first, second, processed = spans()
    assert (processed.parent.span_id, second.parent.span_id) == (first.context.span_id, processed.context.span_id)
    assert not caplog.records


def test_context_is_passed_on_without_a_tracer_provider(ayder, monkeypatch):
    monkeypatch.setattr(tracing._api(), "tracer", trace.NoOpTracer())
    ayder.topic("unrecorded").send("x", headers={"traceparent": PARENT})
    with next(ayder.queue("unrecorded", "g").jobs(follow=False)):
        ayder.topic("unrecorded.next").send("y")
    assert [record.headers for record in ayder.topic("unrecorded.next").read()] == [{"traceparent": PARENT}]


@pytest.mark.slow
def test_the_client_does_not_import_optional_packages():
    check = "import sys, ayder.client; assert not {'opentelemetry', 'pydantic', 'attrs', 'msgspec'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", check], check=True)


def test_a_job_that_a_shutdown_interrupts_is_no_error(ayder, spans):
    ayder.topic("traced-shutdown").send("job")
    with suppress(KeyboardInterrupt), next(ayder.queue("traced-shutdown", "g").jobs(follow=False)):
        raise KeyboardInterrupt
    assert [span.status.is_ok for span in spans()] == [True, True]
