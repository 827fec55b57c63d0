"""A delay that would be ignored is rejected."""

from tests.support.in_process import running

PRODUCE = "/broker/topics/t/produce"
MISSPELT = ["delay", "delay_ms", "delayMs", "DelaySeconds", "deliverAfterMs", "deliver_after", "deliverAt"]


async def test_a_misspelt_delay_parameter_is_rejected_by_every_route_that_takes_one():
    transaction = {"operations": [{"produce": {"topic": "t", "value": "x"}}]}
    routes = {f"{PRODUCE}?key=k&": b"x", f"{PRODUCE}-ndjson?": b"x", "/broker/transaction?": transaction}
    routes |= {f"{PRODUCE}-ndjson?format=records&": {"value": "x"}, f"{PRODUCE}-ndjson?format=csv&key_field=a&": b"a\n1"}
    routes["/broker/queue/t/g/nack?"] = {"receipts": ["r"]}
    async with running() as client:
        for target, body in routes.items():
            for name in MISSPELT:
                assert (await client.post(f"{target}{name}=5", body, ok=400))["parameter"] == name
        assert (await client.get("/broker/topics"))["topics"] == []


async def test_a_misspelt_request_header_is_rejected():
    async with running() as client:
        for target in (PRODUCE, f"{PRODUCE}-ndjson"):
            reply = await client.call("POST", target, b"x", headers={b"ayder-deliver-after-ms": b"5"}, ok=400)
            assert "Ayder-Header-" in reply.json()["message"]


async def test_a_misspelt_record_header_is_rejected():
    async with running() as client:
        reply = await client.call("POST", PRODUCE, b"x", headers={b"ayder-header-ayder-delay-ms": b"5"}, ok=400)
        assert "ayder-deliver-after-ms" in reply.json()["message"]
        await client.post("/broker/topics", {"name": "t"})
        record = {"value": "x", "headers": {"ayder-deliver-after": "5"}}
        await client.post(f"{PRODUCE}-ndjson?format=records", record, ok=400)
        await client.post("/broker/transaction", {"operations": [{"produce": {"topic": "t", **record}}]}, ok=400)
        await client.post(f"{PRODUCE}-ndjson?format=records", {"value": "x", "headers": {"delay": "5"}}, ok=200)
