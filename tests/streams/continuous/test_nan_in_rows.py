"""Avro's NaN and infinities are strings in a continuous query's rows."""

import pytest

from tests.schemas.evolving_topic import COPY, create, send
from tests.schemas.orders import record
from tests.streams.stream_requests import put
from tests.support.in_process import running

ROW = {"a": "NaN", "b": "-Infinity"}


@pytest.mark.sampled
@pytest.mark.parametrize("fields", [None, ["a", "b"]])
async def test_rows_keep_numbers_that_json_lacks(fields):
    async with running() as client:
        await create(client, record(("a", "double"), ("b", "float")))
        await send(client, ROW)
        definition = {**COPY, "transform": {"left_fields": fields} if fields else {}}
        (row,) = (await put(client, "q", definition, query="?dry_run=1"))["rows"]
        assert row["value"] == ROW
