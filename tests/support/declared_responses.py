"""Fails any test in which an in-process node sends a JSON response that differs from its route's declared type.

mypy checks the handlers that build their types. This also covers the encoders of the hot paths, which write bytes, and errors.
To keep the check cheap, it skips large responses, and those that differ from an earlier one only in their positive numbers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import msgspec
import pytest

from ayder.http.app import HttpApplication
from ayder.http.messages import JSON, Deferred, Request, Response
from ayder.http.openapi.builder import document
from ayder.http.routes import table
from tests.http.json_schema import mismatches

_MAX_BYTES = 16 << 10
_MAX_PER_TEST = 200
_POSITIVE_NUMBER = re.compile(rb"[1-9][0-9]*")
_ROCKET_SUFFIX = " (rocket)"

_valid: set[int] = set()
"""The hashes of the responses that have passed. Some tests check that no copy of an erased key stays in memory."""


@cache
def _document() -> dict[str, Any]:
    return document(table())


class ResponseChecker:
    """Collects the mismatches of one test in ``found``."""

    def __init__(self) -> None:
        self.found: list[str] = []
        self._remaining = _MAX_PER_TEST

    def check(self, request: Request | None, response: Response) -> None:
        if request is None or request.route is None or not self._remaining:
            return
        if response.content_type != JSON or not 0 < len(response.body) <= _MAX_BYTES:
            return
        route = request.route.route
        is_declared = route.response is not None or route.template.endswith(_ROCKET_SUFFIX)
        if not is_declared:
            return

        fingerprint = hash((route.method, route.template, response.status, _POSITIVE_NUMBER.sub(b"1", response.body)))
        if fingerprint in _valid:
            return
        self._remaining -= 1
        found = _mismatches(route.method, route.template, response)
        self.found += [f"{route.method} {route.template} {response.status}: {message}" for message in found]
        if not found:
            _valid.add(fingerprint)


def _mismatches(method: str, template: str, response: Response) -> list[str]:
    path = template.removesuffix(_ROCKET_SUFFIX).replace("*}", "}")
    declared = _document()["paths"][path][method.lower()]["responses"].get(str(response.status))
    if declared is None:
        return ["the route's errors have no code with this status"]
    schema = declared["content"]["application/json"]["schema"]
    try:
        body = msgspec.json.decode(response.body)
    except msgspec.ValidationError:  # a query returns numbers as they were stored, even those beyond the range of a float
        return []
    return list(mismatches(schema, body, _document()["components"]["schemas"]))


@pytest.fixture(autouse=True, scope="session")
def _response_checkers() -> Iterator[list[ResponseChecker]]:
    """Pass every response to the checker in the list, which is that of the running test."""
    checkers: list[ResponseChecker] = []
    finish = HttpApplication._finish
    succeed = Deferred.succeed

    def check_and_finish(application: HttpApplication, request: Request, response: Response) -> Response:
        for checker in checkers:
            checker.check(request, response)
        return finish(application, request, response)

    def check_and_succeed(deferred: Deferred, body: bytes) -> None:  # this response may bypass ``_finish``
        for checker in checkers:
            checker.check(deferred.request, Response(200, body))
        succeed(deferred, body)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HttpApplication, "_finish", check_and_finish)
        patch.setattr(Deferred, "succeed", check_and_succeed)
        yield checkers


@pytest.fixture(autouse=True)
def response_checker(_response_checkers: list[ResponseChecker]) -> Iterator[ResponseChecker]:
    checker = ResponseChecker()
    _response_checkers[:] = [checker]
    yield checker
    _response_checkers.clear()
    assert not checker.found, "responses differ from their types in ayder.http.api:\n" + "\n".join(dict.fromkeys(checker.found))
