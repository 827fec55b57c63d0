"""Compares the accelerator with its Python twin on mutated requests: ``python -m tests.http.coalescing.twins LIBRARY SEED N``."""

import contextlib
import importlib.util
import random
import socket
import sys
from types import SimpleNamespace

from ayder.http.coalescing import sockets
from ayder.http.coalescing.layout import layout_of
from ayder.http.coalescing.member import ParsedRequest
from ayder.http.connection.head_templates import _compile
from tests.http.coalescing.conversation import ODD_PARAMETERS, ODD_TRACES, TRACE
from tests.http.frontends.nodes import produce

HEADERS = ([], [f"TraceParent: {TRACE}"], ["Idempotency-Key: abc", "Content-Type: a\tü"], ["X: y z", f"traceparent: {TRACE}"])
PARAMETERS = (*ODD_PARAMETERS, *["key=a+b%40%Ff", "idempotency_key=%00z", "key=abcdefg", "key=abcd"] * 8, "x" * 16_250)
BYTES = b"\0\1\2\3\4\5\6\t\r\n #%&+-/059:=?@AFG`afg~\x7f\x80\xff"


def member_for(headers):
    head = produce(b"", "", *headers)
    template = _compile(head, "POST", keep_alive=True)
    return SimpleNamespace(layout=layout_of(template, template.match(head)), headers=headers)


MEMBERS = [member_for(headers) for headers in HEADERS]


def mutated_read(chance, member):
    if chance.random() < 0.01:
        return None
    query = "&".join(chance.choices(PARAMETERS, k=chance.randrange(4)))
    headers = [line.replace(TRACE, chance.choice([*ODD_TRACES, *[TRACE] * 20])) for line in member.headers]
    data = bytearray(produce(chance.randbytes(chance.randrange(12)), chance.choice(["", "?", "?", "?", "??"]) + query, *headers))
    data = data.replace(b"Length: ", b"Length: " + b"0" * chance.choice([0, 0, 0, 13, 14, 15]))
    for _ in range(chance.randrange(3)):
        at = chance.randrange(len(data))
        data[at : at + chance.randrange(3)] = chance.choices(BYTES, k=chance.randrange(3))
    return bytes(data[: chance.randrange(len(data))] if chance.random() < 0.05 else data)


def parse_arguments(chance):
    members = chance.choices(MEMBERS, k=20)
    limits = sockets.Limits(chance.choice([chance.randrange(300), sockets.READ_BYTES]), *chance.choices([3, 7, 4096, 4096], k=3))
    return members, [mutated_read(chance, member) for member in members], limits, ParsedRequest


def check_parsing(accelerator, seed, count):
    chance = random.Random(seed)
    accepted = 0
    for _ in range(count // 20):
        arguments = parse_arguments(chance)
        cohorts, declined = accelerator.parse_all(*arguments)
        assert (cohorts, declined) == sockets.parse_all(*arguments), arguments
        accepted += 20 - len(declined)
    assert 0.05 * count < accepted < 0.9 * count


def transfer(module, seed):
    """Read and write sockets in every state. Return the results, and what the other ends received."""
    chance = random.Random(seed)
    members, peers = [], []
    with contextlib.ExitStack() as stack:
        for number in range(chance.choice([130, 260])):
            ours, theirs = map(stack.enter_context, socket.socketpair())
            ours.setblocking(False)
            ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            members.append(SimpleNamespace(sock=ours, descriptor=ours.fileno(), number=number))
            theirs.sendall(chance.randbytes(chance.choice([0, 0, 1, 300, sockets.READ_BYTES, sockets.READ_BYTES + 1])))
            if chance.random() < 0.2:
                ours.send(bytes(50_000))  # fills the socket, and turns closing it into a reset
            if chance.random() < 0.2:
                theirs.close()
            else:
                peers.append(theirs)
        reads = module.read_all(members)
        unsent = module.send_all(members, [chance.randbytes(chance.choice([1, 300, 20_000])) for _ in members])
        return reads, [(member.number, rest) for member, rest in unsent], [peer.recv(1 << 17) for peer in peers]


def check_sockets(accelerator, seed):
    reads, unsent, received = transfer(accelerator, seed)
    assert (reads, unsent, received) == transfer(sockets, seed)
    assert None in reads
    assert any(300 < len(rest) < 20_000 for _, rest in unsent), "some writes were short"


if __name__ == "__main__":
    library = importlib.util.module_from_spec(spec := importlib.util.spec_from_file_location("_sockets", sys.argv[1]))
    spec.loader.exec_module(library)
    first_seed, requests = map(int, sys.argv[2:])
    check_parsing(library, first_seed, requests)
    for socket_seed in range(first_seed, first_seed + 20):
        check_sockets(library, socket_seed)
