"""An application that has imported OpenTelemetry, but has no tracer provider, starts no spans except to pass on a context."""

from functools import cache

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ayder.client import tracing

PARENT = f"00-{'1' * 32}-{'2' * 16}-01"


@pytest.fixture(autouse=True)
def _no_provider(monkeypatch):
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(tracing, "_api", cache(tracing._Api))


@pytest.mark.slow
def test_no_span_is_started(ayder, monkeypatch):
    monkeypatch.delattr(tracing, "_start")
    topic = ayder.topic("untraced")
    topic.send("x", headers={"kind": "order"})
    topic.send_batch(["x"])
    with topic.producer() as producer:
        producer.send("x")
    with ayder.transaction() as changes:
        changes.send(topic.name, "x")
    headers = []
    for job in ayder.queue(topic.name, "g").jobs(follow=False):
        with job:
            headers.append(job.record.headers)
    assert sorted(headers, key=len) == [{}, {}, {}, {"kind": "order"}]


@pytest.mark.parametrize("header", [("traceparent", PARENT), ("baggage", "tenant=a")], ids=lambda header: header[0])
def test_the_context_of_a_job_is_passed_on(ayder, header):
    name = f"passed-on-{header[0]}"
    ayder.topic(name).send("x", headers=dict([header]))
    with next(ayder.queue(name, "g").jobs(follow=False)):
        ayder.topic(f"{name}.next").send("y")
    assert [record.headers for record in ayder.topic(f"{name}.next").read()] == [dict([header])]


def test_the_callers_context_is_passed_on(ayder):
    token = context.attach(baggage.set_baggage("tenant", "a"))
    try:
        ayder.topic("own-context").send("x")
    finally:
        context.detach(token)
    assert [record.headers for record in ayder.topic("own-context").read()] == [{"baggage": "tenant=a"}]


def test_a_provider_that_is_set_after_the_first_send_gets_the_next_span(ayder, monkeypatch):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    ayder.topic("late-provider").send("x")
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    ayder.topic("late-provider").send("y")
    assert [span.name for span in exporter.get_finished_spans()] == ["send late-provider"]
