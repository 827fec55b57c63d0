"""Concurrent sends from real clients take the coalesced path. ``languages/`` checks the Node and Go examples."""

import shutil
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import trustme

from ayder.client import AsyncClient, Client
from ayder.config.loading import token_hash
from tests.http.frontends.nodes import running
from tests.support.coalescing import coalesced_share
from tests.support.nginx import NGINX, TOKEN, adapted, make_certificate, running_nginx
from tests.support.ports import free_ports
from tests.support.server import Server

pytestmark = pytest.mark.slow
SENDERS = 4
SENDS = 100


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    tokens = f'[{{name = "app", sha256 = "{token_hash(TOKEN)}", requests_per_second = 100000}}]'
    with Server(tmp_path_factory.mktemp("node"), auth__tokens=tokens, http__workers=0) as server:
        server.start()
        yield server


def share_of(server, url, verify=True, **options):
    with Client(url, token=TOKEN, verify=verify) as client, ThreadPoolExecutor(SENDERS) as threads:
        topic = client.topic("orders")
        topic.create(4)
        with coalesced_share(f"http://127.0.0.1:{server.port}", TOKEN) as share:
            receipts = list(threads.map(lambda number: topic.send({"order": number}, **options), range(SENDERS * SENDS)))
    assert len({(receipt.partition, receipt.offset) for receipt in receipts}) == SENDERS * SENDS
    return share()


@pytest.mark.parametrize("options", [{}, {"key": "ada@example.org"}, {"partition": 2, "key": "ada"}], ids=str)
def test_the_blocking_client(server, options):
    assert share_of(server, f"http://127.0.0.1:{server.port}", **options) > 0.9


@pytest.mark.skipif(not NGINX, reason="nginx is not installed")
def test_through_nginx(server, tmp_path):
    make_certificate(tmp_path)
    (port,) = free_ports(1)
    with running_nginx(tmp_path, adapted(tmp_path, server.port, port), port):
        assert share_of(server, f"https://127.0.0.1:{port}", verify=False, key="ada") > 0.9


@pytest.mark.skipif(not shutil.which("javac"), reason="a Java development kit is not installed")
def test_the_default_client_of_java(server):
    url = f"http://127.0.0.1:{server.port}"
    with coalesced_share(url, TOKEN) as share:
        command = ["java", "-XX:TieredStopAtLevel=1", Path(__file__).with_name("Producer.java"), url, TOKEN]
        subprocess.run(command, check=True, timeout=240)
    # It writes a request's head and body separately, and a request is not coalesced if the node reads between the two.
    assert share() > 0


@pytest.mark.real_time("the client has its own clock")
async def test_the_async_client_over_tls(tmp_path):
    authority = trustme.CA()
    pem = tmp_path / "pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    context = ssl.create_default_context()
    authority.configure_trust(context)
    async with (
        running(0, http__tls_certificate=pem, http__tls_key=pem) as node,
        AsyncClient(f"https://127.0.0.1:{node.port}", token="dev", verify=context) as client,
    ):
        topic = client.topic("orders")
        await topic.create(4)
        sent = {}

        async def send(sender):
            for number in range(SENDS):
                value = f"{sender}-{number}" * (10_000 if number == 50 else 1)  # one value spans several TLS records
                receipt = await topic.send(value)
                sent[receipt.partition, receipt.offset] = value

        async with trio.open_nursery() as nursery:
            for sender in range(SENDERS):
                nursery.start_soon(send, sender)
        assert {(record.partition, record.offset): record.value.decode() async for record in topic.read()} == sent
        assert node.server.state.coalesced_produces > 0.9 * SENDERS * SENDS
