"""A fake of the C implementation's read endpoints, including their defects.

Pages are truncated at 32,767 bytes, in the middle of the JSON, while their counts include the omitted records. A scan stops
at an offset that was never published. The real server allows 50 requests per second, so this one rejects some.
"""

from __future__ import annotations

import http.server
import json
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qs, urlsplit

MAX_ANSWER = 32_767
Records = dict[int, tuple[bytes, bytes]]
"""Maps each offset to a key and value. A missing offset represents a corrupt record."""


class OldProgram(http.server.ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.topics: dict[tuple[str, int], Records] = {}
        self.commits: dict[tuple[str, str, int], int] = {}
        self.calls = 0
        self.refuses_each = 7

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"

    def fill(self, topic: str, partition: int, values: list[bytes], key: bytes = b"") -> None:
        records = self.topics.setdefault((topic, partition), {})
        start = max(records, default=-1) + 1
        records.update({start + at: (key, value) for at, value in enumerate(values)})

    def page(self, topic: str, group: str, partition: int, offset: int, limit: int) -> bytes:
        records = self.topics.get((topic, partition), {})
        at, messages = offset, []
        while at in records and len(messages) < limit:
            key, value = records[at]
            about: dict[str, Any] = {"offset": at, "partition": partition, "value_b64": b64encode(value).decode()}
            messages.append(about | ({"key_b64": b64encode(key).decode()} if key else {}))
            at += 1
        committed = self.commits.get((topic, group, partition))
        text = f'{{"messages":{json.dumps(messages)}'.encode()[: MAX_ANSWER - 100]
        rest = {"count": len(messages), "next_offset": at, "committed_offset": committed, "truncated": False}
        return (text if len(text) < MAX_ANSWER - 100 else text + b"]") + b"," + json.dumps(rest)[1:].encode()


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # Send the headers and body in one packet.
    server: OldProgram

    def do_GET(self) -> None:
        self.server.calls += 1
        parts = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(parts.query).items()}
        status, body = 200, b""
        if self.headers["Authorization"] != "Bearer dev":
            status, body = 401, b'{"error":"unauthorized"}'
        elif self.server.refuses_each and self.server.calls % self.server.refuses_each == 0:
            status, body = 429, b'{"error":"rate_limited","retry_after":0}'
        else:
            _, _, _, topic, group, partition = parts.path.split("/")
            body = self.server.page(topic, group, int(partition), int(query["offset"]), int(query["limit"]))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


@contextmanager
def old_program() -> Iterator[OldProgram]:
    with OldProgram() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
