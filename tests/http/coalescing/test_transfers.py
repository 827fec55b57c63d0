"""Members with and without TLS are read and written together, by the accelerator and by its Python twin."""

import contextlib
from types import SimpleNamespace

import pytest
import trio

from ayder.http.coalescing import sockets
from ayder.http.coalescing.transfers import Transfers
from ayder.runtime.tls import TlsSocket
from tests.support.manual_tls import VERSIONS, ManualTls, client_context, server_context, socket_pair


@pytest.fixture(params=["Python", "C"])
def transfers(request):
    return Transfers(sockets if request.param == "Python" else request.getfixturevalue("accelerator"), has_tls=True)


def member_of(sock, tls=None):
    sock.setblocking(False)
    return SimpleNamespace(descriptor=sock.fileno(), sock=sock, tls=tls)


@pytest.fixture(params=VERSIONS, ids=lambda version: version.name)
async def encrypted(request):
    """A member, its client, and the client's socket."""
    ours, theirs = socket_pair()
    with ours, theirs:
        tls = TlsSocket(ours, server_context(), server_side=True)
        client = ManualTls(theirs, client_context(request.param))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tls.handshake)
            await client.handshake()
        yield member_of(ours, tls), client, theirs


async def test_only_the_members_with_tls_are_encrypted(transfers, encrypted):
    member, client, _ = encrypted
    ours, theirs = socket_pair()
    with ours, theirs:
        members = [member_of(ours), member]
        assert transfers.read_all(members) == [None, None]
        theirs.send(b"plain")
        await client.send(b"secret")
        assert transfers.read_all(members) == [b"plain", b"secret"]

        assert transfers.send_all(members, [b"one", b"two"]) == []
        assert (theirs.recv(100), client.read_nowait()) == (b"one", b"two")


@pytest.mark.sampled
@pytest.mark.parametrize(("ciphertext", "read"), [(b"\x17\x03", None), (b"\x17\x03\x03\x00\x20" + bytes(32), b"")])
async def test_an_incomplete_record_is_awaited_and_a_corrupt_one_ends_the_input(transfers, encrypted, ciphertext, read):
    member, _, sock = encrypted
    sock.send(ciphertext)
    assert transfers.read_all([member]) == [read]


async def test_a_member_whose_encryption_fails_does_not_affect_the_others(transfers, encrypted):
    member, _, _ = encrypted
    member.tls.shutdown_writing()
    ours, theirs = socket_pair()
    with ours, theirs:
        assert transfers.send_all([member, member_of(ours)], [b"one", b"two"]) == [(member, b"one")]
        assert theirs.recv(100) == b"two"


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 200, 3001])
async def test_a_response_that_does_not_fit_is_finished_by_an_ordinary_send(transfers, encrypted, size):
    member, client, _ = encrypted
    responses, incomplete = [], []
    while not incomplete:
        responses.append(bytes([len(responses) % 256]) * size)
        incomplete = transfers.send_all([member], responses[-1:])

    ((_, rest),) = incomplete
    received = b""
    while rest:
        received += client.read_nowait()
        with contextlib.suppress(BlockingIOError):
            rest = rest[member.tls.send(rest) :]
    assert received + client.read_nowait() == b"".join(responses)


def test_the_unsent_part_of_a_plain_response_is_returned(transfers):
    response = bytes(8 << 20)
    ours, theirs = socket_pair()
    with ours, theirs:
        ((_, rest),) = transfers.send_all([member_of(ours)], [response])
    assert 0 < len(rest) < len(response)
