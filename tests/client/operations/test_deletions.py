"""After a lost response, a deletion succeeds, is repeated or stays unknown, according to what has become of its resource."""

import json
import signal
import uuid

import pytest
from ayder.client.operations.deletions import ScheduleDeletion, deletion_at

from ayder.client import Client, NotFound, OutcomeUnknown
from ayder.client.erasures import erase_call
from ayder.client.requests.plans import Reply
from ayder.client.requests.retry_policy import SILENCE_S
from tests.client.fake_cluster import BUSY, DOWN, LOST, FakeCluster, answer
from tests.support.waiting import HANG_S

PATHS = {
    "group": "/broker/groups/NAME",
    "group without commits": "/broker/groups/NAME",
    "queue": "/broker/queue/NAME/NAME",
    "queue with progress": "/broker/queue/NAME/NAME",
    "schedule": "/schedules/NAME",
    "schema": "/schemas/NAME",
    "stream": "/streams/NAME",
}


class Resource:
    def __init__(self, client, kind):
        self.client = client
        self.kind = kind
        self.name = "n" + uuid.uuid4().hex
        self.path = PATHS[kind].replace("NAME", self.name)
        self.topic = client.topic(self.name)
        self.topic.create(2)
        self.topic.send_batch(["{}", "{}"], partition=0)
        self.create(1)

    def create(self, version):
        client = self.client
        name = self.name
        if self.kind == "schedule":
            client.schedule(name).put(name, str(version), every=86_400)
        elif self.kind == "schema":
            schema = {"type": "record", "name": "R", "fields": [{"name": f"f{version}", "type": "int"}]}
            client.api("PUT", self.path, {"type": "avro", "schema": json.dumps(schema)})
        elif self.kind == "stream":
            client.api("PUT", self.path, {"source": {"topic": name}, "into": {"kv": f"{name}{version}", "by_record_key": True}})
        elif self.kind == "group":
            client.group(name).seek(name, version, partition=0)
        elif self.kind == "queue with progress":
            for _ in range(version):
                with next(client.queue(name, name).jobs()):
                    pass
        else:
            client.queue(name, name).configure(backoff=[version])

    def exists(self):
        is_queue = self.kind == "group without commits"
        try:
            return bool(self.client.api("GET", f"/broker/queue/{self.name}/{self.name}" if is_queue else self.path))
        except NotFound:
            return False

    def deletion(self, client):
        return deletion_at(client._session.policy, *self.path.split("/")[1:]).run()


def losing_first_attempt(plan, meanwhile):
    """Pass on a plan's requests, except for its first deletion."""
    request = next(plan)
    while request.method != "DELETE":
        request = plan.send((yield request))
    meanwhile()
    try:
        request = plan.throw(LOST)
        while True:
            request = plan.send((yield request))
    except StopIteration as end:
        return end.value


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["unchanged", "gone", "recreated"])
@pytest.mark.parametrize("kind", PATHS)
def test_the_result_follows_the_resource(ayder, kind, fate):
    def meanwhile():
        if fate != "unchanged":
            ayder.api("DELETE", resource.path)
        if fate == "recreated":
            resource.create(2)
        resource.topic.send("{}", key="k", partition=1)  # new records change no resource

    resource = Resource(ayder, kind)
    plan = losing_first_attempt(resource.deletion(ayder), meanwhile)
    if fate == "recreated":
        with pytest.raises(OutcomeUnknown) as raised:
            ayder.backend.run(plan)
        assert not raised.value.can_repeat
    else:
        assert ayder.backend.run(plan)["deleted"]
    assert resource.exists() == (fate == "recreated")


@pytest.mark.slow
def test_deletions_and_an_erasure_survive_a_frozen_leader(ayder_cluster):
    leader = ayder_cluster.leader()
    with Client([leader.url, *ayder_cluster.urls], timeout=HANG_S) as client:
        resources = [Resource(client, kind) for kind in PATHS]
        topic = resources[0].topic
        topic.send("private", key="ann")

        def delete_from(index):
            """Nest the deletions, so that each reads from the old leader first, and then from the new one."""
            if index == len(resources):
                leader._process.send_signal(signal.SIGSTOP)
                client.erase("ann", topic.name)
                leader.kill()
            else:
                client.backend.run(losing_first_attempt(resources[index].deletion(client), lambda: delete_from(index + 1)))

        delete_from(0)
        assert [resource.kind for resource in resources if resource.exists()] == []
        assert list(topic.read(key="ann")) == []


GONE = answer(404, {"error": "schedule_not_found"})
DELETED = answer(200, {"deleted": True})


def fired(times):
    return answer(200, {"occurrences": times})


def delete_schedule(*responses):
    cluster = FakeCluster(a=list(responses))
    return cluster.run(ScheduleDeletion(cluster.policy(), "s").run())


@pytest.mark.parametrize(
    "responses",
    [
        pytest.param([fired(5), LOST, fired(6), DELETED], id="it has fired"),
        pytest.param([fired(5), LOST, fired(5), GONE], id="the first attempt was late"),
        pytest.param([fired(5), LOST, fired(5), answer(200, {"deleted": False})], id="the same, for a group or queue"),
        pytest.param([fired(5), answer(504), BUSY, fired(5), LOST, GONE], id="two losses"),
        pytest.param([answer(403), DELETED], id="it may not be read"),
        pytest.param([answer(500, {"error": "internal"}), DELETED, DOWN], id="it cannot be read"),
    ],
)
def test_it_succeeds(responses):
    assert delete_schedule(*responses)["deleted"]


@pytest.mark.parametrize(
    ("responses", "error"),
    [
        ([fired(5), LOST, fired(0)], OutcomeUnknown),
        ([GONE, LOST, fired(0)], OutcomeUnknown),
        ([answer(403), LOST, fired(0)], OutcomeUnknown),
        ([fired(5), LOST, Reply(404, {}, b"a proxy's page")], OutcomeUnknown),
        ([GONE, LOST, GONE, GONE], NotFound),
    ],
)
def test_it_fails(responses, error):
    with pytest.raises(error):
        delete_schedule(*responses, DELETED)


def test_the_reads_count_towards_the_timeout_and_repeat_continues():
    cluster = FakeCluster(a=[*[BUSY] * 20, fired(5), LOST, DOWN])
    began = cluster.now
    with pytest.raises(OutcomeUnknown) as raised:
        cluster.run(ScheduleDeletion(cluster.policy(), "s").run())
    assert cluster.now - began < 31
    cluster.nodes["http://a:80"] = GONE
    assert raised.value.repeat()["deleted"]


def test_an_erasure_waits_no_longer_than_an_explicit_timeout():
    cluster = FakeCluster(a=[answer(200, {"id": 7})])
    cluster.run(cluster.policy().execute(erase_call("k", "t", {}, 2)))
    assert cluster.asked[0].silence_s == 2


def test_an_erasure_leaves_a_silent_node_in_time_and_needs_an_id():
    cluster = FakeCluster(a=[LOST, answer(200, {"ok": True}), answer(200, {"id": 7})])
    with pytest.raises(OutcomeUnknown) as raised:
        cluster.run(cluster.policy().execute(erase_call("k", "t", {}, None)))
    assert cluster.asked[0].silence_s == SILENCE_S
    assert raised.value.repeat() == {"id": 7}
