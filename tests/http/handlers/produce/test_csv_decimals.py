"""CSV files with ambiguous numbers are rejected unless the request specifies the decimal separator."""

from __future__ import annotations

from tests.support.in_process import running


async def test_a_german_csv_file_needs_the_decimal_parameter() -> None:
    async with running() as client:
        target, body = "/broker/topics/sales/produce-ndjson?partition=0&format=CSV", b"item;price\nsofa;1.250\n"
        refused = await client.post(target, body, ok=400)
        assert "line 2" in refused["message"] and "decimal=comma" in refused["message"]
        assert (await client.post(f"{target}&decimal=comma", body))["first_offset"] == 0
        page = await client.get("/broker/topics/sales/0/records")
        assert [one["value"] for one in page["messages"]] == ['{"item":"sofa","price":1250}']
