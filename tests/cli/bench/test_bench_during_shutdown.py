"""``ayder bench`` reconnects after a response that closes the connection, and loses no request."""

from __future__ import annotations

import socket
import threading

from ayder.cli.bench.jobs import ProduceJob
from ayder.cli.bench.load import Load
from ayder.cli.bench.numbered_records import NumberedRecords
from tests.support.waiting import HANG_S

REQUESTS = 20


def answer_once_a_connection(listener: socket.socket) -> None:
    """Closes each connection after its first response, like a node that is shutting down."""
    for _ in range(REQUESTS):
        with listener.accept()[0] as peer:
            received = b""
            while not received.partition(b"\r\n\r\n")[2]:
                received += peer.recv(65536)
            peer.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")


def test_no_request_is_sent_on_a_connection_that_the_node_closes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=answer_once_a_connection, args=(listener,))
        server.start()
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        load = Load(ProduceJob("t", 1, NumberedRecords(16, 1), None, limit=REQUESTS), lambda: url, "", 1)
        load.run(60.0, None)
        server.join(HANG_S)
    assert load.statuses == {200: REQUESTS}
