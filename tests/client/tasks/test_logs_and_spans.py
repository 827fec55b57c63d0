"""What a worker's log and spans say about a job."""

import json
import re

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ayder.client import tracing
from ayder.client.tasks import Tasks, current_job
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.client.tasks.workers import drain
from tests.support.waiting import wait_for


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("act", "options", "ending"),
    [
        (lambda job: 1 / 0, {}, "retrying in 1000 s"),
        (lambda job: 1 / 0, {"retry_on": ()}, "it is dead"),
        (lambda job: 1 / 0, {"max_attempts": 1}, "it is dead"),
        (lambda job: job.retry(500, "busy"), {}, "retrying in 500 s: busy"),
        (lambda job: job.dead_letter("two\nlines"), {}, r"it is dead: two\\nlines"),
        (lambda job: job.release(500) / 0, {}, "it is released"),
    ],
)
def test_a_failure_has_its_task_attempt_duration_and_consequence(tasks, caplog, act, options, ending):
    task = tasks.task(name="charge", backoff=[1000], **options)(lambda: act(current_job()))
    tasks.deploy()
    task.enqueue()
    drain(tasks)
    (line,) = [message for message in caplog.messages if "job 0:0" in message]
    assert re.fullmatch(rf"charge \(job 0:0 of topic \S+\) failed in attempt 1 of [15] after \d+\.\d\d s; {ending}", line)


@pytest.mark.sampled
@pytest.mark.parametrize("text", ["a\nFORGED \x1b[31m\u202e\udc80", "y" * 50_000], ids=["controls", "long"])
@pytest.mark.parametrize("field", ["task", "kwargs"])
@pytest.mark.parametrize("timestamp_ms", [None, 1], ids=["postponed", "dead"])
def test_text_from_a_record_is_escaped_and_shortened(tasks, caplog, text, field, timestamp_ms):
    tasks.task(name="known")(lambda: None)
    tasks.deploy()
    record = {"task": text} if field == "task" else {"task": "known", "kwargs": {text: 1}}
    tasks.client.topic(tasks.queue().topic).send(json.dumps(record), timestamp_ms=timestamp_ms)
    drain(tasks)
    line = next(message for message in caplog.messages if "unknown task" in message)
    assert line.isprintable()
    assert len(line) < 1000


@pytest.fixture
def spans(monkeypatch):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(tracing._api(), "tracer", provider.get_tracer("ayder.client"))
    return exporter.get_finished_spans


def test_spans_have_the_task_and_the_type_of_its_exception(tasks, spans):
    task = tasks.task(name="charge", retry_on=())(lambda: 1 / 0)
    tasks.deploy()
    task.enqueue()
    drain(tasks)
    tasks.client.topic("plain").send("x")
    assert [span.attributes.get("ayder.task.name") for span in spans()] == ["charge", "charge", None]
    assert spans()[1].attributes["error.type"] == "ZeroDivisionError"


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_workflow_has_one_trace(tasks, spans, is_scheduled):
    step = tasks.task(name="step")(lambda number: number + 1)
    flow = tasks.workflow(name="flow", cron="0 3 29 2 *")(lambda: step.enqueue(step.enqueue(0).get()).get())
    tasks.deploy()
    tasks.client.schedule(f"{tasks.name}.periodic.flow").run() if is_scheduled else flow.enqueue()
    drain(tasks)
    traces = [span.context.trace_id for span in spans() if span.attributes.get("ayder.task.name") == "step"]
    assert traces == [spans()[0].context.trace_id] * 2
    assert not any("error.type" in span.attributes for span in spans())


@pytest.mark.parametrize(("is_released", "ending"), [(True, "it is released"), (False, "its workflow gets the failure")])
def test_only_a_dead_step_is_said_to_fail_its_workflow(tasks, caplog, is_released, ending):
    @tasks.task(name="step", max_attempts=1)
    def step():
        if is_released:
            current_job().release(500)
        raise KeyError

    workflow = tasks.workflow(name="flow")(lambda: step.enqueue().get())
    tasks.deploy()
    workflow.enqueue()
    drain(tasks)
    (line,) = [message for message in caplog.messages if message.startswith("step (")]
    assert ending in line


def test_a_failure_after_an_acknowledgement_is_not_said_to_be_retried(tasks, caplog):
    @tasks.task(name="charge")
    def charge():
        with tasks.client.transaction() as changes:
            changes.ack(current_job())
        raise KeyError

    tasks.deploy()
    charge.enqueue()
    drain(tasks)
    assert "it has already acknowledged its job" in caplog.text


@pytest.mark.slow
def test_a_failure_without_a_lease_is_not_said_to_be_retried(tasks, caplog, monkeypatch):
    @tasks.task(name="charge")
    def charge():
        job = current_job()
        job.queue.dead_letter(job.record)
        wait_for(lambda: job.lost)
        raise KeyError

    renew_every(monkeypatch, 0.05)
    tasks.deploy()
    charge.enqueue()
    drain(tasks, lease=LONG_LEASE_S)
    assert "it has lost its lease, so this is not reported" in caplog.text


def test_a_job_in_a_fair_queue_continues_the_trace_of_its_sender(tasks, spans):
    tasks = Tasks(tasks.name, tasks.client, fair_queues={"default": 2})
    task = tasks.task(name="charge")(lambda: None)
    tasks.deploy()
    task.enqueue()
    drain(tasks)
    sent, processed = spans()
    assert processed.context.trace_id == sent.context.trace_id
