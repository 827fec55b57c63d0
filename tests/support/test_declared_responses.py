"""The check of responses against their declared types notices each kind of mistake."""

import pytest

from ayder.http.handlers.kv import routes as kv
from ayder.http.messages import Response
from ayder.model.errors import AyderError, ErrorCode
from tests.support.in_process import running


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"value":"","cas":1,"extra":1}', "$.extra is not declared"),
        (b'{"value":null,"cas":1}', "$.value is None, not of type string"),
        (b'{"value":"","cas":0}', "$.cas is 0, which is out of range"),
        (b'{"changes":[{"type":"put"}]}', "$.changes[].revision is missing"),
        (b'{"changes":[{"type":"rename","revision":1}]}', "$.changes[].type cannot be 'rename'"),
    ],
)
async def test_a_wrong_response_is_reported(response_checker, monkeypatch, body, message):
    monkeypatch.setattr(kv, "_value", lambda *_: Response(200, body))
    async with running() as client:
        await client.get("/kv/app/key")

    assert response_checker.found == [f"GET /kv/{{ns}}/{{key*}} 200: {message}"]
    response_checker.found.clear()


async def test_an_undeclared_status_is_reported(response_checker, monkeypatch):
    def reject(*_arguments):
        raise AyderError(ErrorCode.CAS_MISMATCH, "a read has no condition")

    monkeypatch.setattr(kv, "_value", reject)
    async with running() as client:
        await client.get("/kv/app/key", ok=None)

    assert "no code with this status" in response_checker.found.pop()
