"""The recorder of the guide to event sourcing passes the test cases of the ``eventsourcing`` package, on three nodes."""

import unittest
from uuid import uuid4

import pytest
from eventsourcing.persistence import StoredEvent
from eventsourcing.tests import persistence

from ayder.client import Client
from tests.system.cluster.local import Cluster
from tests.system.docs.pages import examples, text_of

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("event sourcing")]

CASES = [
    pytest.param(case, name, id=f"{case.__name__}.{name}")
    for case in (persistence.AggregateRecorderTestCase, persistence.ApplicationRecorderTestCase)
    for name in unittest.defaultTestLoader.getTestCaseNames(case)
]


@pytest.fixture(scope="module")
def ayder(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client([cluster.advertised_url(name) for name in cluster.names], token="dev") as client:
            yield client


@pytest.fixture
def new_recorder(ayder):
    blocks = [block.code for block in examples(text_of("guides/event-sourcing.md"))]
    names = {}
    exec("".join(code for code in blocks if code.startswith("# recorder.py")), names)
    return lambda name="Recorder": names[name](ayder, uuid4().hex)


@pytest.mark.parametrize(("case", "name"), CASES)
def test_a_case_of_the_package(new_recorder, case, name):
    kind = "Recorder" if case is persistence.AggregateRecorderTestCase else "EventRecorder"
    concrete = type(case.__name__, (case,), {"create_recorder": lambda _: new_recorder(kind)})
    concrete(name).debug()


def test_the_events_after_a_snapshot_are_complete_although_more_are_appended(new_recorder, monkeypatch):
    recorder = new_recorder()
    entity = uuid4()
    events = [StoredEvent(entity, version, "type", b"state") for version in range(1, 9)]
    recorder.insert_events(events[:6])
    later = [events[6:]]
    read = recorder.topic.read

    def read_and_append(*arguments, **named):
        records = list(read(*arguments, **named))
        recorder.insert_events(later.pop() if later else [])
        return records

    monkeypatch.setattr(
        recorder, "topic", type("Topic", (), {"name": recorder.topic.name, "read": staticmethod(read_and_append)})
    )
    assert [event.originator_version for event in recorder.select_events(entity, gt=3)] == [4, 5, 6, 7, 8]


def test_a_snapshot_that_arrives_after_a_newer_one_is_no_conflict(new_recorder):
    recorder = new_recorder("SnapshotRecorder")
    entity = uuid4()
    for version in (6, 3):
        recorder.insert_events([StoredEvent(entity, version, "type", b"state")])
    assert [event.originator_version for event in recorder.select_events(entity, desc=True, limit=1)] == [6]


def test_notifications_leave_out_an_erased_entity(new_recorder):
    recorder = new_recorder("EventRecorder")
    erased, kept = uuid4(), uuid4()
    recorder.insert_events([StoredEvent(entity, 1, "type", b"state") for entity in (erased, kept)])
    recorder.ayder.erase(str(erased), topics=recorder.topic.name)
    assert [event.originator_id for event in recorder.select_notifications(1, limit=1)] == [kept]
