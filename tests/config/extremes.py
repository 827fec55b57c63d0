"""Runs nodes with settings at the ends of their declared ranges. New settings are covered by their declaration alone."""

from __future__ import annotations

import base64
import contextlib
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import h11
import msgspec
import pytest
import trio

from ayder.config.loading import load_config
from ayder.config.settings import settings
from ayder.storage.filesystem.files import REAL_FILES
from tests.support.in_process import started
from tests.support.in_process_cluster import peer_ports
from tests.support.three_nodes import NAMES, Cluster, name_of
from tests.support.waiting import until

MIB = 1 << 20
TYPED_BATCH = "application/vnd.ayder.records+ndjson"
DECLARED = {f"{section}.{attribute.name}": attribute for section, attribute in settings()}
NOT_SWEPT = {"http.port"}
"""The test chooses the port. ``http.workers`` has no effect in these in-process nodes; a separate test starts a process."""

AT_LEAST = [
    # (larger, factor, margin, smaller): larger >= factor * smaller + margin
    ("http.max_request_line_bytes", 1, 200, "topics.max_idempotency_key_bytes"),  # not enforced; the workload needs it
    ("http.max_head_bytes", 1, 0, "http.max_request_line_bytes"),  # not enforced; the workload needs it
    ("http.max_bodies_in_flight_bytes", 1, 0, "http.max_produce_body_bytes"),
    ("http.max_bodies_in_flight_bytes", 1, 0, "http.max_control_body_bytes"),
    ("raft.election_timeout_ms", 5, 0, "raft.heartbeat_interval_ms"),
    ("raft.heartbeat_interval_ms", 1, 0, "raft.tick_ms"),
    ("raft.max_queued_bytes", 1, 0, "http.max_produce_body_bytes"),
    ("raft.max_queued_bytes", 2, 0, "kv.max_value_bytes"),
    ("topics.max_partitions", 1, 0, "topics.default_partitions"),
]
AT_LEAST_IN_A_CLUSTER = [
    ("cluster.max_frame_bytes", 1, MIB, smaller)
    for smaller in ("raft.max_block_bytes", "http.max_produce_body_bytes", "kv.max_value_bytes")
]


def bounds(which: str) -> dict[str, Any]:
    """The ``at_least`` or ``at_most`` of every numeric setting."""
    return {
        path: one.metadata[which] for path, one in DECLARED.items() if one.metadata[which] is not None and path not in NOT_SWEPT
    }


def extremes() -> Iterator[tuple[str, Any]]:
    """Every minimum, maximum, choice and Boolean value that differs from the default."""
    for path, one in DECLARED.items():
        values = [one.metadata["at_least"], one.metadata["at_most"], *one.metadata["one_of"]]
        values += [not one.default] if one.type is bool else []
        yield from ((path, value) for value in values if value not in (None, one.default) and path not in NOT_SWEPT)


def with_dependents(chosen: Mapping[str, Any], *, cluster: bool, base: Mapping[str, Any] = {}) -> dict[str, Any]:
    """``chosen``, with the settings that depend on it moved as far as needed and as their own ranges allow."""
    values = {**base, **chosen}
    fixed = set(chosen)
    for _ in range(2):  # dependencies are at most two deep
        for larger, factor, margin, smaller in AT_LEAST + (AT_LEAST_IN_A_CLUSTER if cluster else []):
            high, low = (values.get(path, DECLARED[path].default) for path in (larger, smaller))
            if high >= factor * low + margin:
                continue
            if smaller in fixed and larger not in chosen:
                values[larger] = min(factor * low + margin, DECLARED[larger].metadata["at_most"])
                fixed.add(larger)
            elif smaller not in chosen:
                values[smaller] = max((high - margin) // factor, DECLARED[smaller].metadata["at_least"])
    return values


def as_flags(values: Mapping[str, Any]) -> dict[str, str]:
    return {path: str(value).lower() if isinstance(value, bool) else str(value) for path, value in values.items()}


def use_small_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a terabyte of preallocation off the real disk, but leave space for the largest request."""
    allocate = REAL_FILES.fallocate

    def fallocate(fd: int, position: int, length: int) -> None:
        if length > 512 * MIB:
            raise OSError(errno.ENOSPC, "No space left on device")
        allocate(fd, position, length)

    monkeypatch.setattr(type(REAL_FILES), "fallocate", staticmethod(fallocate))
    monkeypatch.setattr(type(REAL_FILES), "free_bytes", staticmethod(lambda _path: 256 * MIB))


class _Rejected(Exception):
    pass


@attrs.define
class Workload:
    """The smallest use of each feature: one connection, topic, group and partition, and one-byte keys and values."""

    port: int = 0
    tolerated: Collection[int] = ()
    """Statuses that the settings under test are documented to cause. The first one ends the workload."""
    rejected: bool = False

    async def run(self, step: Callable[[], Awaitable[None]]) -> None:
        if not self.rejected:
            with contextlib.suppress(_Rejected):
                await step()

    async def call(self, method: str, target: str, body: object = b"", content_type: str = "") -> Any:
        data = body if isinstance(body, bytes) else msgspec.json.encode(body)
        with trio.fail_after(90):
            status, answer = await self._exchange(method, target, data, content_type)
        if status in self.tolerated:
            self.rejected = True
            raise _Rejected
        assert 200 <= status < 300, (method, target[:80], status, answer)
        return msgspec.json.decode(answer)

    async def _exchange(self, method: str, target: str, data: bytes, content_type: str) -> tuple[int, bytes]:
        """Status and body; status 0 if the server closed the connection without a response."""
        headers = [("host", "127.0.0.1"), ("authorization", "Bearer dev"), ("content-length", str(len(data)))]
        headers += [("content-type", content_type)] if content_type else []
        http, status, body = h11.Connection(h11.CLIENT), 0, bytearray()
        request = http.send(h11.Request(method=method, target=target, headers=headers)) + data
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream:
            with contextlib.suppress(trio.BrokenResourceError, h11.RemoteProtocolError):
                await stream.send_all(request)
                while not isinstance(event := http.next_event(), h11.EndOfMessage):
                    if event is h11.NEED_DATA:
                        http.receive_data(await stream.receive_some())
                    elif isinstance(event, h11.Response):
                        status = event.status_code
                    elif isinstance(event, h11.Data):
                        body += event.data
                await stream.send_eof()
                await stream.receive_some()  # the server has released the connection, of which it may allow only one
        return status, bytes(body)

    async def write(self) -> None:
        await self.call("POST", "/broker/topics", {"name": "t", "storage": "sealed"})
        await self.call("POST", "/broker/topics/t/produce?partition=0&key=k&idempotency_key=1", b"a")
        await self.call("POST", "/broker/topics/t/produce-ndjson?partition=0&idempotency_key=2", b"b")
        await self.call("PUT", "/kv/n/k", b"v")
        await self._work_off(b"a")

    async def check(self) -> None:
        """Everything that ``write`` stored is there, and the node accepts more."""
        await self.call("POST", "/broker/topics/t/produce?partition=0&idempotency_key=3", b"c")
        page = await self.call("GET", "/broker/consume/t/g/0?offset=0")
        assert [message["value"] for message in page["messages"]] == ["a", "b", "c"]
        assert (await self.call("GET", "/kv/n/k"))["value"] == base64.b64encode(b"v").decode()
        await self._work_off(b"b")

    async def _work_off(self, expected: bytes) -> None:
        (message,) = (await self.call("POST", "/broker/queue/t/g/receive?limit=1"))["messages"]
        assert message["value"] == expected.decode()
        assert (await self.call("POST", "/broker/queue/t/g/ack", {"receipts": [message["receipt"]]}))["acked"] == 1


@attrs.define
class LargestWorkload(Workload):
    """Requests that are exactly as large as ``limits`` allow: those of the settings under test, otherwise the defaults."""

    limits: Mapping[str, Any] = attrs.field(factory=dict)

    def _limit(self, path: str) -> int:
        return int(self.limits.get(path, DECLARED[path].default))

    def _typed_record(self) -> dict[str, Any]:
        headers = {f"h{number}": "v" for number in range(self._limit("topics.max_headers_per_record"))}
        return {"value": "x", "key": "k" * self._limit("topics.max_key_bytes"), "headers": headers}

    async def write(self) -> None:
        await self.call("POST", "/broker/topics", {"name": "t", "partitions": 1})
        options = "partition=0&timeout_ms=60000"
        await self.call("POST", f"/broker/topics/t/produce?{options}", b"a" * self._limit("http.max_produce_body_bytes"))
        key = "i" * self._limit("topics.max_idempotency_key_bytes")
        batch = b"b\n" * self._limit("topics.max_batch_records")
        await self.call("POST", f"/broker/topics/t/produce-ndjson?{options}&idempotency_key={key}", batch)
        await self.call("POST", f"/broker/topics/t/produce-ndjson?{options}", self._typed_record(), TYPED_BATCH)
        await self.call("PUT", "/kv/n/k?timeout_ms=60000", b"v" * self._limit("kv.max_value_bytes"))

    async def check(self) -> None:
        (first,) = (await self.call("POST", "/broker/queue/t/g/receive?limit=1"))["messages"]
        assert len(first["value"]) == self._limit("http.max_produce_body_bytes")
        offset = 1 + self._limit("topics.max_batch_records")
        (last,) = (await self.call("GET", f"/broker/topics/t/0/records?offset={offset}"))["messages"]
        assert {"headers": {}, **last}.items() >= self._typed_record().items()
        assert len(base64.b64decode((await self.call("GET", "/kv/n/k"))["value"])) == self._limit("kv.max_value_bytes")


@contextlib.asynccontextmanager
async def _standalone(directory: Path, values: Mapping[str, Any]) -> AsyncIterator[int]:
    """Run a standalone node; yields its port."""
    flags = {"storage.data_dir": str(directory / "data"), "http.port": "0", **_archive(directory, values), **as_flags(values)}
    async with started(load_config(flags, {}, None), listen=True, wait_ready=False) as parts:
        with trio.fail_after(30):
            await parts.node.wait_ready()
        yield int(parts.server.urls[0].rpartition(":")[2])
        await parts.server.drain()


def _archive(directory: Path, values: Mapping[str, Any]) -> dict[str, str]:
    if not any(path.startswith("archive.") for path in values):
        return {}
    (directory / "archive").mkdir(exist_ok=True)
    return {"archive.url": (directory / "archive").as_uri()}


async def run_standalone(directory: Path, values: Mapping[str, Any], workload: Workload) -> None:
    """Write, restart, check."""
    for step in (workload.write, workload.check):
        async with _standalone(directory, values) as workload.port:
            await workload.run(step)


async def run_cluster(directory: Path, members: Sequence[Mapping[str, Any]], workload: Workload) -> None:
    """Write, restart the leader, check on the next leader, and compare the nodes. ``members``: the settings of each node."""
    shared = _archive(directory, members[0])
    async with trio.open_nursery() as nursery:
        cluster = Cluster(directory, peer_ports(NAMES), nursery=nursery)

        async def start(name: str) -> None:
            cluster.settings = {**shared, **as_flags(members[NAMES.index(name)])}
            await cluster.start(name)

        for name in NAMES:
            await start(name)
        nursery.start_soon(_skip_long_timeouts, cluster)
        workload.port = (await cluster.settle()).node.config.http.port
        await workload.run(workload.write)
        restarted = name_of(await cluster.settle())
        await cluster.stop(restarted)
        await start(restarted)
        workload.port = (await cluster.settle()).node.config.http.port
        await workload.run(workload.check)
        await cluster.settle()
        await until(lambda: len({client.node.broker.state.state_hash for client in cluster.clients.values()}) == 1)
        nursery.cancel_scope.cancel()


async def _skip_long_timeouts(cluster: Cluster) -> None:
    """Let timers of a minute or a day expire at once on nodes that have no running leader."""
    while True:
        for name in NAMES:
            await trio.sleep(0.1)
            nodes = {name: client.node for name, client in cluster.clients.items()}
            node = nodes.get(name)
            if node is None or node.config.raft.election_timeout_ms < 60_000:
                continue
            if not any(other.driver.consensus.leadership for other in nodes.values()):
                node.driver.consensus._ask_founders()
                node.driver.consensus.campaign()
                node.driver.advance()
