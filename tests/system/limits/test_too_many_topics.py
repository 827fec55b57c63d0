"""A group whose pattern matches more than it can read, behind an nginx with default limits: each client goes on, and says so."""

import pytest

from ayder.client import Client, Invalid, Message
from ayder.config.loading import token_hash
from tests.cli.conftest import cli
from tests.support.nginx import NGINX, TOKEN, running_nginx
from tests.support.ports import free_ports
from tests.support.server import Server
from tests.support.waiting import HANG_S
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import run

__all__ = ["cli"]

pytestmark = pytest.mark.slow

NOTICE = "wide.8 and any newer ones are not read"
READABLE = 8 * 40
PROGRAM = f"""
    import {{ connect }} from "ayder";

    const stop = new AbortController();
    let count = 0;
    const handle = () => ++count === {READABLE} && stop.abort();
    await connect({{ onWarning: console.log }}).consume("wide.*", "javascript", handle, {{ signal: stop.signal }});
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    tokens = f'[{{name = "operator", sha256 = "{token_hash(TOKEN)}"}}]'
    settings = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "logging__level": "info"}
    with Server(tmp_path_factory.mktemp("node"), auth__tokens=tokens, http__port=free_ports(1)[0], **settings) as server:
        with Client(server.start(), token=TOKEN, timeout=HANG_S) as ayder:
            for number in range(9):
                topic = ayder.topic(f"wide.{number}")
                topic.create(1024)
                topic.send_batch([Message("v", partition=partition) for partition in range(40)])
        yield server


@pytest.fixture(scope="module")
def url(server, tmp_path_factory):
    if not NGINX:
        pytest.skip("nginx is not installed")
    (port,) = free_ports(1)
    servers = f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {server.url}; }} }}"
    with running_nginx(tmp_path_factory.mktemp("nginx"), servers, port):
        yield f"http://127.0.0.1:{port}"


def test_a_python_member_reads_the_older_topics(url, caplog):
    records = []
    with Client(url, token=TOKEN) as ayder:
        ayder.group("python").consume("wide.*", records.append, idle_timeout=0)
    assert len(records) == READABLE
    assert caplog.text.count(NOTICE) == 1


def test_a_javascript_member_reads_the_older_topics(url):
    assert NOTICE in run("node", "--input-type=module", "--eval", PROGRAM, cwd=ROOT, AYDER_URL=url, AYDER_TOKEN=TOKEN)


def test_a_finite_read_fails_after_the_older_topics_and_the_operator_is_told(server, url, cli, monkeypatch):
    monkeypatch.setenv("AYDER_TOKEN", TOKEN)
    consumed = cli("consume", "wide.*", "-g", "shell", "-s", url)
    assert (consumed.code, len(consumed.lines)) == (1, READABLE)
    assert NOTICE in consumed.err
    assert cli("consume", "wide.*", "-g", "shell", "-s", url).lines == []
    assert b"topics are not read" in cli("status", "-s", server.url).out
    assert b"shell: its patterns match more than a group can read" in cli("doctor", "-s", server.url).out


def test_a_reader_that_does_not_share_continues_from_its_commits_once_the_node_has_forgotten_it(server, caplog):
    """This restarts the node, so it comes last."""
    with Client(server.url, token=TOKEN, timeout=HANG_S) as ayder:
        reading = iter(ayder.group("reader").read("wide.*", page_size=200))
        first_page = [next(reading) for _ in range(200)]
        ayder.group("reader").commit(*first_page[:150])
        server.terminate()
        server.start()
        rest = []
        with pytest.raises(Invalid, match="incomplete"):
            rest.extend(reading)
    assert len(rest) == READABLE - 150
    assert "read again" in caplog.text
