#!/usr/bin/env python3
"""An unreliable REST service that the examples deliver to.

``POST`` stores a document, and ignores a retry with the same ``Idempotency-Key``. ``GET`` lists the documents in order of
arrival, with the number of requests. Of every four requests, one gets 503 and one is applied without a response. The service
prints its URL and runs until it is killed.
"""

import http.server
import itertools
import json
import threading


class Receiver(http.server.BaseHTTPRequestHandler):
    documents: dict[str, str] = {}  # noqa: RUF012
    """The stored documents, by idempotency key."""
    requests = itertools.count(1)
    lock = threading.Lock()

    def do_POST(self) -> None:
        document = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with self.lock:
            number = next(self.requests)
            if number % 4 != 2:
                self.documents.setdefault(self.headers["Idempotency-Key"], document)
        if number % 4 == 2:
            self.answer(503, {"error": "overloaded"})
        elif number % 4 == 0:
            pass  # simulate a lost response: close the connection after applying the request
        else:
            self.answer(200, {"ok": True})

    def do_GET(self) -> None:
        with self.lock:
            documents = list(self.documents.values())
            self.answer(200, {"count": len(documents), "requests": next(self.requests) - 1, "documents": documents})

    def answer(self, status: int, document: object) -> None:
        body = json.dumps(document, separators=(",", ":")).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        """Suppress the access log."""


if __name__ == "__main__":
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
