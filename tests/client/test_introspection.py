"""Introspection: topic and group listings, ``repr`` and ``help``."""

from __future__ import annotations

import inspect
import pydoc

import pytest

from ayder.client import AsyncClient, Client
from tests.client.fake_cluster import FakeCluster, answer


@pytest.mark.slow
def test_all_names_are_listed(ayder: Client) -> None:
    ayder.topic("named-1").send("a", partition=0)
    ayder.topic("named-2").create()
    ayder.group("named").commit(next(iter(ayder.topic("named-1").read())))
    assert {"named-1", "named-2"} <= set(ayder.topics())
    assert "named" in ayder.groups()


def test_a_long_list_is_read_page_by_page(monkeypatch: pytest.MonkeyPatch) -> None:
    pages = [
        answer(200, {"topics": [{"topic": "a"}], "next_after": "a"}),
        answer(200, {"topics": [{"topic": "b"}], "next_after": None}),
    ]
    nodes = FakeCluster(n=pages)
    client = Client("http://n:80")
    monkeypatch.setattr(client, "_session", type("Session", (), {"policy": nodes.policy(), "backend": nodes}))
    assert client.topics() == ["a", "b"]
    assert [one.url.partition("?")[2] for one in nodes.asked] == ["limit=1000", "limit=1000&after=a"]


def test_repr_shows_names_but_not_the_token() -> None:
    client = Client("http://a:1,http://b:2", token="secret")
    assert repr(client) == "Client('http://a:1,http://b:2')"
    assert repr(AsyncClient("a:1")) == "AsyncClient('http://a:1')"
    assert [repr(one) for one in (client.topic("t"), client.group("g"), client.kv("n"), client.queue("t", "g"))] == [
        "Topic('t')", "Group('g')", "Keys('n')", "Queue('t', 'g')",
    ]  # fmt: skip


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_help_shows_real_signatures_and_docstrings(kind: type) -> None:
    client = kind("a:1")
    topic, queue = client.topic("t"), client.queue("t", "g")
    assert str(inspect.signature(client.kv("n").get)) == "(key: 'str') -> 'Entry | None'"
    assert inspect.signature(topic.read).return_annotation == "Iterator[Record]"
    assert list(inspect.signature(kind).parameters) == ["url", "token", "timeout", "verify"]
    shown = " ".join(pydoc.render_doc(topic.send, renderer=pydoc.plaintext).split())
    assert "send(value: Data, *, key: " in shown.replace("( ", "(").replace("'", "")  # the layout depends on Python's version
    for resource in (
        client,
        topic,
        queue,
        queue.worker(),
        topic.producer(),
        client.group("g"),
        client.kv("n"),
        client.transaction(),
    ):
        for name, method in inspect.getmembers(resource, inspect.isroutine):
            if not name.startswith("_"):
                assert not {"self", "args", "kwargs"} & inspect.signature(method).parameters.keys(), name
                assert inspect.getdoc(method), name
