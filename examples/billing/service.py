#!/usr/bin/env python3
"""A billing service with a schedule, retries, a permanent failure and tracing.

A schedule starts a billing run every second, where a real service would use ``cron="0 6 1 * *"``. The planner turns each run
into one job per customer, and the collector charges them. The mock payment provider times out once for Bob, whose job is
retried, and declines Carol's card, whose job becomes a dead letter at once. The program stops after two runs.

It needs ``opentelemetry-sdk``, and a node at ``AYDER_URL`` (default ``http://127.0.0.1:1109``).
"""

from dataclasses import dataclass
from itertools import islice

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ayder.client import Client

RUNS, CHARGES, DECLINED = "billing.runs", "billing.charges", "billing.declined"
CUSTOMERS = ("alice", "bob", "carol")
RUN_COUNT = 2


@dataclass(frozen=True)
class Charge:
    customer: str
    period: str


class CardDeclined(Exception):
    """A failure that no retry can fix."""


class PaymentProvider:
    """A mock. Like a real provider, it takes a charge only once, however often it is submitted."""

    def __init__(self) -> None:
        self.paid: set[Charge] = set()
        self._timed_out: set[Charge] = set()

    def submit(self, charge: Charge) -> None:
        if charge.customer == "carol":
            raise CardDeclined("the card has expired")
        if charge.customer == "bob" and charge not in self._timed_out:
            self._timed_out.add(charge)
            raise TimeoutError("the provider did not respond")
        self.paid.add(charge)


def set_up(ayder: Client) -> None:
    """Declare the topics, the queue and the schedule. Every instance of the service can do this at every start."""
    for topic in (RUNS, CHARGES, DECLINED):
        ayder.topic(topic).create(partitions=1)
    ayder.queue(CHARGES, "collector").configure(max_attempts=5, dead_letter=DECLINED, backoff=[0.1, 1, 10])
    ayder.schedule("billing").put(RUNS, {"customers": CUSTOMERS}, every=1)


def plan(ayder: Client) -> None:
    """Turn each run into charges. The transaction also acknowledges the run, so no customer is billed twice for it."""
    for job in islice(ayder.queue(RUNS, "planner").jobs(), RUN_COUNT):
        with job, ayder.transaction() as changes:
            for customer in job.json()["customers"]:
                changes.send(CHARGES, Charge(customer, period=job.record.headers["ayder-scheduled-at"]))
            changes.ack(job)


def collect(ayder: Client, provider: PaymentProvider) -> None:
    """Submit the charges until each is paid or declined."""
    unfinished = RUN_COUNT * len(CUSTOMERS)
    for job in ayder.queue(CHARGES, "collector").jobs():
        charge = Charge(**job.json())
        with job:
            try:
                provider.submit(charge)
                outcome = "paid"
            except TimeoutError as error:
                job.retry(reason=str(error))
                outcome = "retrying"
            except CardDeclined as error:
                job.dead_letter(str(error))
                outcome = "declined"
        print(f"{charge.period} {charge.customer}, attempt {job.attempt}: {outcome}")
        if outcome != "retrying":
            unfinished -= 1
        if not unfinished:
            return


def print_traces(exporter: InMemorySpanExporter) -> None:
    """Print one line for each run's trace, which follows it from the planner to every attempt of every charge."""
    traces: dict[int, list[str]] = {}
    for span in sorted(exporter.get_finished_spans(), key=lambda span: span.start_time):
        traces.setdefault(span.context.trace_id, []).append(span.name)
    for names in traces.values():
        print("trace:", ", ".join(names))


def main() -> None:
    exporter, tracing = InMemorySpanExporter(), TracerProvider()  # a real service would export to a collector
    tracing.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(tracing)
    provider = PaymentProvider()
    with Client() as ayder:
        set_up(ayder)
        try:
            plan(ayder)
            collect(ayder, provider)
            declined = list(ayder.topic(DECLINED).read(skip_erased=True))
            print(f"{len(provider.paid)} paid, {len(declined)} dead letters")
            print_traces(exporter)
        finally:
            ayder.schedule("billing").delete()
            for topic in (RUNS, CHARGES, DECLINED):
                ayder.topic(topic).delete()


if __name__ == "__main__":
    main()
