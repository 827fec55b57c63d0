"""The ``read`` scope, and what an anonymous ``consume`` scope may do with a webhook's queue."""

from tests.http.access.route_requests import BODIES, COMMIT, PROTECTED, grant, name_of, path_of, prepare
from tests.http.webhooks.hooks import SECRET, configured, entry, secret_file
from tests.support.in_process import running, scoped_tokens
from tests.support.ports import free_ports
from tests.support.waiting import until


async def test_read_allows_every_read_and_no_change():
    async with running(scoped_tokens(reader="read:t,read:out"), topics__default_partitions=1) as client:
        await prepare(client)
        allowed = set()
        for route in PROTECTED:
            reply = await client.holding("reader").call(route.method, path_of(route), BODIES.get(name_of(route), b""))
            if reply.status != 403:
                allowed.add(name_of(route))
        reads = {name_of(route) for route in PROTECTED if route.read_only and route.scope.action in ("read", "describe")}
        # A schedule is looked up before its topic is checked, and there is none.
        assert allowed - {"DELETE /schedules/{name}", "POST /schedules/{name}/pause"} == reads | {"POST /tickets"}
        assert {"POST /broker/query", "GET /broker/topics/{topic}/export", "GET /broker/topics/{topic}/records"} <= reads
        await client.holding("reader").get("/broker/topics/t/records?group=new")
        await client.holding("reader").get("/broker/consume/t/new/0")
        await client.get("/broker/groups/new", ok=404)
        await client.holding("reader").get("/broker/topics/private/records", ok=403)


async def test_read_includes_the_schema_of_the_topic_and_no_other():
    async with running(scoped_tokens(reader="read:t")) as client:
        ids = {}
        for name, topic in (("mine", "t"), ("other", "private")):
            schema = {"type": "avro", "schema": f'{{"type":"record","name":"{name}","fields":[]}}'}
            ids[name] = (await client.call("PUT", f"/schemas/{name}", schema, ok=200)).json()["id"]
            await client.post("/broker/topics", {"name": topic})
            await client.call("PUT", f"/broker/topics/{topic}/schema", {"name": name}, ok=200)
        reader = client.holding("reader")
        for name, status in (("mine", 200), ("other", 403)):
            for path in (name, f"{name}/versions", f"{name}/versions/1", f"ids/{ids[name]}"):
                await reader.get(f"/schemas/{path}", ok=status)
        await reader.get("/schemas", ok=403)
        await reader.call("DELETE", "/schemas/mine", ok=403)


async def test_an_anonymous_worker_cannot_touch_the_queue_of_a_webhook(tmp_path):
    (port,) = free_ports(1)
    hook = entry("out", topic="t", group="g", url=f"http://127.0.0.1:{port}/", secret_files=[secret_file(tmp_path, "s", SECRET)])
    async with configured(tmp_path, hook) as node:
        client = node.client
        grant(client, anonymous=("consume:t",), reader=("read:t",))
        await client.produce("t", b"x")
        await until(lambda: node.outbound(0)["failed"])
        nobody = client.holding("")
        for route in PROTECTED:
            if route.template.startswith("/broker/queue/") and name_of(route) != "GET /broker/queue/{topic}/{group}":
                await nobody.call(route.method, path_of(route, group="%67"), ok=401)
        await nobody.post("/broker/commit", COMMIT | {"reset": True}, ok=401)
        await nobody.post("/broker/groups/g/reset", {"topic": "t", "to": "latest"}, ok=401)
        await nobody.call("DELETE", "/broker/groups/g", ok=401)
        await nobody.call("PUT", "/broker/groups/g/members/m", {"topics": "t"}, ok=401)
        await nobody.post("/broker/groups/g/start", {"topics": "t", "default_from": "latest"}, ok=401)
        await nobody.call("PUT", "/broker/groups/g/topics/t", {"dead_letter": "dead"}, ok=401)
        await nobody.call("DELETE", "/broker/groups/g/topics/t", ok=401)
        for operation in ({"commit": COMMIT}, {"ack": {"topic": "t", "group": "g", "receipts": ["x"]}}):
            await nobody.post("/broker/transaction", {"operations": [operation]}, ok=401)
        assert (await client.get("/broker/queue/t/g"))["webhook"]["last_error"]
        for stranger in (nobody, client.holding("reader")):
            for path in ("/broker/queue/t/g", "/broker/queues", "/broker/groups", "/ready"):
                assert f"127.0.0.1:{port}".encode() not in (await stranger.call("GET", path, ok=200)).body
        assert f"127.0.0.1:{port}".encode() not in (await client.holding("reader").call("GET", "/metrics", ok=200)).body
        (job,) = (await nobody.post("/broker/queue/t/mine/receive"))["messages"]
        await nobody.post("/broker/queue/t/mine/ack", {"receipts": [job["receipt"]]})
        assert node.outbound(0)["pending"] == 1
