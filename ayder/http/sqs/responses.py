"""Builds responses in the AWS JSON 1.0 protocol."""

from __future__ import annotations

import itertools
import uuid
from typing import Final

import msgspec

from ayder.http.messages import Headers, Response

_CONTENT_TYPE: Final = b"application/x-amz-json-1.0"
_REQUEST_ID: Final = str(uuid.uuid4())[:-12].encode() + b"%012x"
_requests = itertools.count()
_encode = msgspec.json.Encoder().encode


def request_id() -> bytes:
    return _REQUEST_ID % next(_requests)


def response(body: object, status: int = 200, headers: Headers = ()) -> Response:
    return Response(status, _encode(body), _CONTENT_TYPE, ((b"x-amzn-requestid", request_id()), *headers))
