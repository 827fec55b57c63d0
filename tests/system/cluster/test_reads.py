"""Reads change nothing, and show only what is committed and in log order, in a cluster of real processes."""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import threading
from pathlib import Path

import pytest

from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Reply
from tests.system.cluster.calls import create, linearizable, local, others, produce
from tests.system.cluster.local import NO_IDLE_ENTRIES, Cluster


@pytest.mark.chaos
@pytest.mark.slow
def test_a_read_writes_nothing(tmp_path: Path) -> None:
    """A read appends no log entry and changes no node's segments."""
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = dict.fromkeys(cluster.names, NO_IDLE_ENTRIES)
        cluster.start()
        create(cluster)
        for n in range(30):  # too few to fill a segment, after which the log cleaner may append an entry
            produce(cluster, [f"{n}"])
        before = cluster.wait_agreed().commit_index
        logs = digests(cluster)
        for _ in range(50):
            assert len(linearizable(cluster)) == 30
        assert cluster.wait_agreed().commit_index == before
        assert digests(cluster) == logs


def digests(cluster: Cluster) -> dict[str, str]:
    """Return a digest of every log segment on every node."""
    files = [path for name in cluster.names for path in cluster.nodes[name].segments]
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.chaos
@pytest.mark.slow
def test_nothing_is_applied_before_it_is_committed_nor_twice(tmp_path: Path) -> None:
    """As a committed offset is reset back and forth, the leader shows the values in log order, each at most once."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        create(cluster)
        produce(cluster, [f"{n}" for n in range(10)])
        leader = str(cluster.wait_agreed().leader)
        assert move(cluster, leader, 5).status == 200
        followers = others(cluster, leader)
        cluster.pause(*followers)
        try:
            reply = cluster.client(leader).request(
                "POST", "/broker/topics/t/produce?partition=0&timeout_ms=300", b"not committed"
            )  # fmt: skip
            assert (reply.status, reply.json["outcome"]) == (504, "unknown"), reply
            assert committed(cluster, leader) == 5 and local(cluster, leader) == [f"{n}" for n in range(10)]
        finally:
            cluster.resume(*followers)
        leader = str(cluster.wait_agreed().leader)
        begun = [f"{n}" for n in range(10)]
        assert local(cluster, leader) in (begun, [*begun, "not committed"]), "its outcome was unknown: there once, or not"
        order = [5]
        seen: list[int] = []
        done = threading.Event()

        def watch() -> None:
            while not done.is_set():
                seen.append(committed(cluster, leader))

        def changes() -> list[int]:
            return [offset for offset, _ in itertools.groupby(seen)]

        def moves_were_seen() -> bool:
            for offset in [7, 2, 8, 1] * 10:
                order.append(offset)
                assert move(cluster, leader, offset).status == 200
            return len(changes()) > 4

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            wait_for(moves_were_seen, lambda: f"the watcher saw too little: {changes()}")
        finally:
            done.set()
            watcher.join()
        rest = iter(order)
        assert all(offset in rest for offset in changes()), (changes(), order)


def move(cluster: Cluster, name: str, offset: int) -> Reply:
    body = {"topic": "t", "group": "g", "partition": 0, "offset": offset, "reset": True}
    return cluster.client(name).request("POST", "/broker/commit", json.dumps(body).encode())


def committed(cluster: Cluster, name: str) -> int:
    """Return the group's committed offset from one node's local state."""
    body = cluster.client(name).get("/broker/consume/t/g/0?offset=0&limit=1&consistency=local")
    return int(body["committed_offset"])


@pytest.mark.chaos
@pytest.mark.slow
def test_kv_reads_show_only_committed_values_and_are_monotonic(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        leader = str(cluster.wait_agreed().leader)
        client = cluster.client(leader)
        first = client.request("PUT", "/kv/app/key", b"0")
        assert first.status == 200, first
        followers = others(cluster, leader)
        cluster.pause(*followers)
        try:
            reply = client.request("PUT", "/kv/app/key?timeout_ms=300", b"not committed")
            assert (reply.status, reply.json["outcome"]) == (504, "unknown"), reply
            assert shown(cluster, leader) == (first.json["cas"], b"0")
        finally:
            cluster.resume(*followers)
        cluster.wait_agreed()
        seen: list[tuple[int, bytes]] = []
        done = threading.Event()

        def watch() -> None:
            while not done.is_set():
                seen.append(shown(cluster, leader))

        def writes_were_seen() -> bool:
            for n in range(60):
                assert cluster.call_until_done("PUT", "/kv/app/key", b"%d" % n).status == 200
            return len(set(seen)) > 4

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            wait_for(writes_were_seen, lambda: f"the watcher saw too little: {set(seen)}")
        finally:
            done.set()
            watcher.join()
        versions = [version for version, _ in seen]
        assert versions == sorted(versions), "an older value came back"
        assert len(set(seen)) == len(set(versions)), "a version had two values"


def shown(cluster: Cluster, name: str) -> tuple[int, bytes]:
    """Return the key's version and value from one node's local state."""
    body = cluster.client(name).get("/kv/app/key?consistency=local")
    return int(body["cas"]), base64.b64decode(body["value"])
