"""Files of the package that are read once and served with an entity tag (RFC 9110 sections 8.8.3 and 13.1.2)."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

import attrs

from ayder.http.messages import Headers, Request, Response
from ayder.http.parsing.params import entity_tags

ANY_ORIGIN: Final = (b"access-control-allow-origin", b"*")
CONTENT_TYPES: Final = {
    ".css": b"text/css; charset=utf-8",
    ".html": b"text/html; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}


@attrs.frozen(slots=True)
class StaticFile:
    body: bytes
    content_type: bytes
    headers: Headers
    etag: bytes

    @classmethod
    def read(cls, path: Path, extra_headers: Headers) -> StaticFile:
        return cls.of(path.read_bytes(), path.suffix, extra_headers)

    @classmethod
    def of(cls, body: bytes, suffix: str, extra_headers: Headers) -> StaticFile:
        etag = b'"%b"' % hashlib.sha256(body).hexdigest()[:32].encode()
        headers = (
            (b"etag", etag),
            (b"cache-control", b"no-cache"),  # cache, but revalidate on each use, so that upgrades show immediately
            (b"x-content-type-options", b"nosniff"),
            *extra_headers,
        )
        return cls(body, CONTENT_TYPES[suffix], headers, etag)

    def response(self, request: Request) -> Response:
        tags = entity_tags(request.headers.get(b"if-none-match", b""))
        if self.etag in tags or b"*" in tags:
            return Response(304, headers=self.headers, content_type=b"")
        return Response(200, self.body, self.content_type, self.headers)
