"""A write to a path that only reads is told where to go."""

import pytest

from tests.support.in_process import running


@pytest.mark.parametrize(
    ("method", "path", "ending"),
    [
        ("PUT", "/kv/theme", "/kv/{namespace}/{key}"),
        ("POST", "/broker/topics/t/records", "/produce"),
        ("POST", "/broker/topics/t/0/records", "/produce"),
        ("DELETE", "/broker/topics/t/records", "OPTIONS"),
        ("PUT", "/broker/topics/t/produce", "POST"),
    ],
)
async def test_the_error_names_the_path_for_writes(method, path, ending):
    async with running() as client:
        response = await client.call(method, path, b"x", ok=405)
        assert response.json()["message"].endswith(ending)
