"""The KV endpoints: response formats, keys, conditional writes, expiry, listing and authorisation."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote_from_bytes

import pytest
import trio

from tests.support.clocks import Clocks
from tests.support.in_process import Client, Reply, running, scoped_tokens

RAW = {b"accept": b"application/octet-stream"}
TEN_YEARS_MS = 10 * 366 * 24 * 3600 * 1000


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    return Clocks().use(monkeypatch)


async def put(client: Client, key: str, value: bytes = b"v", query: str = "") -> int:
    """Put a key in the namespace ``app`` and return its version."""
    reply = await client.call("PUT", f"/kv/app/{key}{query}", value, ok=200)
    version: int = reply.json()["cas"]
    return version


async def value(client: Client, key: str) -> bytes:
    return base64.b64decode((await client.get(f"/kv/app/{key}"))["value"])


async def refused(client: Client, method: str, target: str, body: bytes = b"", **headers: bytes) -> dict[str, Any]:
    """Send a request that must fail with the outcome ``not_applied``, and return its error and status."""
    named = {name.replace("_", "-").encode(): content for name, content in headers.items()}
    reply = await client.call(method, target, body, headers=named)
    response = reply.json()
    assert reply.status >= 300 and response["ok"] is False and response["outcome"] == "not_applied", reply
    return {"status": reply.status, **{name: fact for name, fact in response.items() if name not in ("ok", "outcome", "message")}}


# -- response formats -------------------------------------------------------------------------------------------
async def test_put_get_meta_delete(clocks: Clocks) -> None:
    in_memory = {"sealed": False, "durable": False, "mode": "memory", "synced": None}
    async with running() as client:
        index = client.node.broker.applied_index
        first = await client.post("/kv/app/greeting", b"hello \xff")
        assert first == {"ok": True, "cas": 1, **in_memory, "batch_id": index + 1}
        assert await client.get("/kv/app/greeting") == {"value": base64.b64encode(b"hello \xff").decode(), "cas": 1}
        assert await client.get("/kv/app/greeting/meta") == {"cas": 1, "ttl_ms": 0}
        second = (await client.call("PUT", "/kv/app/greeting?ttl_ms=1000", b"", ok=200)).json()
        assert second == {"ok": True, "cas": 2, "expires_at_ms": clocks.wall_ms + 1000, **in_memory, "batch_id": index + 2}
        assert await client.get("/kv/app/greeting") == {"value": "", "cas": 2}
        assert await client.get("/kv/app/greeting/meta") == {"cas": 2, "ttl_ms": 1000}
        gone = (await client.call("DELETE", "/kv/app/greeting", ok=200)).json()
        assert gone == {"ok": True, "deleted": True, "revision": 3, **in_memory, "batch_id": index + 3}
        again = (await client.call("DELETE", "/kv/app/greeting", ok=200)).json()
        assert again == {"ok": True, "deleted": False, **in_memory, "batch_id": index + 4}
        for target in ("/kv/app/greeting", "/kv/app/greeting/meta"):
            assert await refused(client, "GET", target) == {"status": 404, "error": "not_found"}


async def test_write_responses_report_durability_on_disk(tmp_path: Path) -> None:
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        body = await client.post("/kv/app/k?receipt=1&timing=1", b"v")
        assert (body["sealed"], body["durable"], body["mode"], body["synced"]) == (True, True, "sealed", True)
        assert body["ack"] == {"level": "majority", "copies": 1, "voters": 1, "term": 1, "index": body["batch_id"]}
        assert body["server_us"] >= body["sync_wait_us"] >= 0
        status = await client.get("/admin/sealed/status")
        assert status["last_synced_batch_id"] >= body["batch_id"]


async def test_accept_selects_raw_values() -> None:
    async with running() as client:
        await put(client, "k", b"\x00raw\xff")
        raw = await client.call("GET", "/kv/app/k", headers=RAW, ok=200)
        assert (raw.body, raw.headers[b"etag"], raw.headers[b"vary"]) == (b"\x00raw\xff", b'"1"', b"accept")
        for accept in (b"*/*", b"application/json", b"text/html, application/*;q=0.5"):
            reply = await client.call("GET", "/kv/app/k", headers={b"accept": accept}, ok=200)
            assert reply.json()["cas"] == 1
        both = await client.call("GET", "/kv/app/k", headers={b"accept": b"application/octet-stream, */*"}, ok=200)
        assert both.body == b"\x00raw\xff"
        assert (await refused(client, "GET", "/kv/app/k", accept=b"text/html"))["error"] == "not_acceptable"


async def test_an_unchanged_key_returns_304() -> None:
    async with running() as client:
        await put(client, "k")
        for etag in (b'"1"', b'"7", "1"', b"*"):
            reply = await client.call("GET", "/kv/app/k", headers={**RAW, b"if-none-match": etag})
            assert (reply.status, reply.body, reply.headers[b"etag"]) == (304, b"", b'"1"')
            assert reply.headers[b"vary"] == b"accept", "as the 200 would have had it (RFC 9110 section 15.4.5)"
        await put(client, "k")
        assert (await client.call("GET", "/kv/app/k", headers={b"if-none-match": b'"1"'}, ok=200)).json()["cas"] == 2


async def test_a_cache_cannot_serve_the_raw_value_to_a_json_client() -> None:
    """A cache that holds the raw value also sends its ETag with JSON requests (RFC 9111 section 4.3.1), and would serve it on a
    304.
    """
    async with running() as client:
        await put(client, "k")
        raw = await client.call("GET", "/kv/app/k", headers=RAW, ok=200)
        asked_again = await client.call("GET", "/kv/app/k", headers={b"if-none-match": raw.headers[b"etag"]})
        assert asked_again.status == 304, "who has read the version in JSON may ask so"
        assert raw.headers[b"cache-control"] == asked_again.headers[b"cache-control"] == b"no-store"


# -- keys ---------------------------------------------------------------------------------------------------------
async def test_a_key_is_bytes_decoded_once() -> None:
    async with running() as client:
        await put(client, "a%2Fb", b"one")
        assert await value(client, "a/b") == b"one"
        assert await value(client, "a//b/") == b"one", "empty segments collapse; a key that has them is sent with %2F"
        keys = [b"a//b", b"a%2Fb", b"a b", b"a+b", b"\x00", b"\xff/\xfe", b"/", "ä€".encode(), b"?", b"#", b"..", b"meta"]
        for number, key in enumerate(keys):
            await put(client, quote_from_bytes(key, safe=""), b"%d" % number)
        for number, key in enumerate(keys):
            assert await value(client, quote_from_bytes(key, safe="")) == b"%d" % number, key
        assert await value(client, "a/b") == b"one"
        assert (await refused(client, "GET", "/kv/app/a%2"))["error"] == "invalid_request"


async def test_key_and_namespace_together_are_limited_to_511_bytes() -> None:
    async with running() as client:
        longest = "k" * (511 - len("app"))
        await put(client, longest, b"fits")
        await put(client, longest[:-1] + "K", b"another")
        assert await value(client, longest) == b"fits", "not one byte is cut"
        too_long = await refused(client, "PUT", f"/kv/app/{longest}k", b"v")
        assert (too_long["status"], too_long["error"], too_long["parameter"]) == (400, "invalid_request", "key")
        assert (await refused(client, "GET", f"/kv/app/{longest}k"))["status"] == 400


async def test_namespaces_are_isolated() -> None:
    async with running() as client:
        for space, key in (("a", "bc"), ("ab", "c"), ("abc", "x")):
            await client.post(f"/kv/{space}/{key}", f"{space}:{key}".encode())
        for space, key in (("a", "bc"), ("ab", "c"), ("abc", "x")):
            body = await client.get(f"/kv/{space}/{key}")
            assert base64.b64decode(body["value"]).decode() == f"{space}:{key}"
            assert [item["key"] for item in (await client.get(f"/kv/{space}"))["items"]] == [key]
        for wrong in ("-a", "a%2Fb", "a" * 129, "%ff"):
            assert (await refused(client, "PUT", f"/kv/{wrong}/k", b"v"))["parameter"] == "namespace"


async def test_a_key_named_meta_can_be_read() -> None:
    async with running() as client:
        await put(client, "config", b"parent")
        await put(client, "config/meta", b"child")
        await put(client, "meta", b"top")
        assert await client.get("/kv/app/config/meta") == {"cas": 1, "ttl_ms": 0}
        child = await client.get("/kv/app/config/meta?raw_key=1")
        assert (base64.b64decode(child["value"]), child["cas"]) == (b"child", 2)
        assert await client.get("/kv/app/config/meta/meta") == {"cas": 2, "ttl_ms": 0}
        assert await value(client, "meta") == b"top"
        assert (await client.call("DELETE", "/kv/app/config/meta", ok=200)).json()["deleted"] is True
        assert await value(client, "config") == b"parent"


async def test_values_up_to_the_limit() -> None:
    async with running(kv__max_value_bytes=2048) as client:
        await put(client, "k", b"x" * 2048)
        assert await value(client, "k") == b"x" * 2048
    async with running() as client:
        await put(client, "k", b"y" * (1 << 20))
        assert len(await value(client, "k")) == 1 << 20


# -- conditions ---------------------------------------------------------------------------------------------------
async def test_compare_and_set() -> None:
    async with running() as client:
        assert await put(client, "k", b"1", "?cas=0") == 1
        mismatch = {"status": 409, "error": "cas_mismatch", "expected": 0, "current": 1}
        assert await refused(client, "PUT", "/kv/app/k?cas=0", b"2") == mismatch
        assert await put(client, "k", b"2", "?cas=1") == 2
        assert await refused(client, "PUT", "/kv/app/k?cas=1", b"3") == mismatch | {"expected": 1, "current": 2}
        assert await value(client, "k") == b"2", "K-4: a condition that failed changed nothing"
        assert await refused(client, "DELETE", "/kv/app/k?cas=1") == mismatch | {"expected": 1, "current": 2}
        assert (await client.call("DELETE", "/kv/app/k?cas=2", ok=200)).json()["deleted"] is True
        assert await refused(client, "PUT", "/kv/app/k?cas=2", b"4") == mismatch | {"expected": 2, "current": 0}
        assert await refused(client, "DELETE", "/kv/app/none?cas=7") == mismatch | {"expected": 7, "current": 0}
        assert (await client.call("DELETE", "/kv/app/none?cas=0", ok=200)).json()["deleted"] is False
        assert await put(client, "k", b"5", "?cas=0") == 4, "absent is 0; the version goes on (K-2)"


async def test_conditional_headers() -> None:
    async with running() as client:

        async def write(method: str = "PUT", query: str = "", **headers: bytes) -> Reply:
            named = {name.replace("_", "-").encode(): content for name, content in headers.items()}
            return await client.call(method, f"/kv/app/k{query}", b"v" if method == "PUT" else b"", headers=named)

        assert (await write(if_none_match=b"*")).status == 200
        assert (await write(if_none_match=b"*")).json()["current"] == 1
        assert (await write(if_match=b'"1"')).json()["cas"] == 2
        assert (await write(if_match=b'"1"')).status == 409
        assert (await write(query="?cas=2", if_match=b'"2"')).json()["cas"] == 3
        assert (await write("DELETE", if_match=b'"2"')).status == 409
        assert (await write("DELETE", if_match=b'"3"')).json()["deleted"] is True
        for query, headers in (
            ("", {"if_match": b"*"}),
            ("", {"if_match": b'W/"3"'}),
            ("", {"if_match": b'"1", "2"'}),
            ("", {"if_match": b"3"}),
            ("", {"if_match": b'"0"'}),  # no key ever had this version, including a missing key
            ("", {"if_none_match": b'"3"'}),
            ("?cas=1", {"if_match": b'"2"'}),
            ("", {"if_match": b'"2"', "if_none_match": b"*"}),
        ):
            assert (await write(query=query, **cast(Any, headers))).json()["error"] == "invalid_request", headers


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "query", "parameter"),
    [
        ("PUT", "cas=-1", "cas"),
        ("PUT", "cas=abc", "cas"),
        ("PUT", "cas=18446744073709551615", "cas"),
        ("DELETE", "cas=1.5", "cas"),
        ("PUT", "ttl_ms=-1", "ttl_ms"),
        ("PUT", "ttl_ms=1.5", "ttl_ms"),
        ("PUT", "ttl_ms=soon", "ttl_ms"),
        ("PUT", f"ttl_ms={TEN_YEARS_MS + 1}", "ttl_ms"),
        ("PUT", "timeout_ms=-5", "timeout_ms"),
        ("PUT", "ack=some", "ack"),
        ("GET", "consistency=strong", "consistency"),
        ("GET", "raw_key=yes", "raw_key"),
    ],
)
async def test_errors_name_the_invalid_parameter(method: str, query: str, parameter: str) -> None:
    async with running() as client:
        error = await refused(client, method, f"/kv/app/k?{query}", b"v" if method == "PUT" else b"")
        assert error == {"status": 400, "error": "invalid_request", "parameter": parameter}
        assert await refused(client, "GET", "/kv/app/k") == {"status": 404, "error": "not_found"}


# -- expiry -------------------------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_a_key_expires_by_log_time_only(clocks: Clocks) -> None:
    async with running() as client:
        await put(client, "k", b"v", "?ttl_ms=100")
        clocks.pass_ms(500)
        await trio.lowlevel.checkpoint()
        assert await client.get("/kv/app/k/meta") == {"cas": 1, "ttl_ms": 100}, "the log's time has not moved"
        await put(client, "other")
        expired = {"status": 404, "error": "not_found", "expired": True}
        assert await refused(client, "GET", "/kv/app/k") == expired
        assert await refused(client, "GET", "/kv/app/k/meta") == expired
        assert (await client.get("/kv/app"))["count"] == 1
        assert (await refused(client, "PUT", "/kv/app/k?cas=1", b"w"))["current"] == 0, "TTL-7"
        assert (await client.call("DELETE", "/kv/app/k", ok=200)).json()["deleted"] is False
        version = await put(client, "k", b"again", "?cas=0")
        assert version > 1 and await value(client, "k") == b"again"


async def test_a_put_without_a_ttl_or_with_zero_clears_the_expiry(clocks: Clocks) -> None:
    async with running() as client:
        await put(client, "k", b"v", "?ttl_ms=100")
        await put(client, "k", b"w")
        await put(client, "zero", b"v", "?ttl_ms=0")
        await put(client, "longest", b"v", f"?ttl_ms={TEN_YEARS_MS}")
        clocks.pass_ms(900)
        await put(client, "other")
        assert await value(client, "k") == b"w"
        assert (await client.get("/kv/app/zero/meta"))["ttl_ms"] == 0
        assert (await client.get("/kv/app/longest/meta"))["ttl_ms"] == TEN_YEARS_MS - 900


# -- list ---------------------------------------------------------------------------------------------------------
async def pages(client: Client, query: str) -> list[str]:
    """Return all keys by following ``next_after``. Keys that are not UTF-8 are base64-encoded and marked."""
    found: list[str] = []
    after = ""
    for _ in range(50):
        page = await client.get(f"/kv/app?{query}{after}")
        assert page["ok"] is True and page["count"] == len(page["items"]) and page["revision"] > 0
        found += [item["key"] if "key" in item else "b64:" + item["key_b64"] for item in page["items"]]
        if "next_after_b64" in page:
            after = "&after_b64=" + page["next_after_b64"]
        elif page["next_after"] is not None:
            after = "&after=" + quote_from_bytes(page["next_after"].encode(), safe="")
        else:
            return found
    raise AssertionError("the list has no end")


async def test_a_list_has_every_key_once_in_order() -> None:
    async with running() as client:
        odd = [b"\xfe\xff\x00", b"\xff", "ü&=".encode(), b"a b"]
        keys = sorted([b"a", b"a/1", b"a/2", b"b", *odd, *(b"many/%03d" % n for n in range(30))])
        for key in keys:
            await put(client, quote_from_bytes(key, safe=""), b"value of " + key)
        shown = [key.decode() if key.isascii() or key[0] == 0xC3 else "b64:" + base64.b64encode(key).decode() for key in keys]
        for limit in (1, 7, 1000):
            assert await pages(client, f"limit={limit}") == shown
        assert await pages(client, "prefix=a/") == ["a/1", "a/2"]
        assert await pages(client, "prefix=many/&limit=11") == [f"many/{n:03}" for n in range(30)]
        assert await pages(client, "prefix=%FE") == ["b64:" + base64.b64encode(b"\xfe\xff\x00").decode()]
        assert (await client.get("/kv/app?prefix=none"))["items"] == []
        assert (await client.get("/kv/nobody"))["items"] == []
        [item] = (await client.get("/kv/app?prefix=b&values=1"))["items"]
        assert (item["key"], base64.b64decode(item["value"])) == ("b", b"value of b")
        assert "value" not in (await client.get("/kv/app?prefix=b"))["items"][0]


async def test_a_list_of_one_key_has_the_item_of_the_whole_list(clocks: Clocks) -> None:
    one_key = {b"ayder-one-key": b"1"}
    async with running() as client:
        await put(client, "a", b"v", "?ttl_ms=500")
        await put(client, "abc")
        whole = await client.get("/kv/app?values=1")
        for key in ("a", "ab", "abc", "", "k" * 1024):
            page = (await client.call("GET", f"/kv/app?values=1&prefix={key}", headers=one_key, ok=200)).json()
            items = [item for item in whole["items"] if item["key"] == key]
            assert page == whole | {"items": items, "count": len(items)}
        watched = (await client.call("GET", "/kv/app?watch=1&since=0&prefix=a", headers=one_key, ok=200)).json()
        assert [change["key"] for change in watched["changes"]] == ["a"]
        assert (await refused(client, "GET", "/kv/app?prefix=a", ayder_one_key=b"yes"))["parameter"] == "Ayder-One-Key"
        assert (await refused(client, "GET", "/kv/app?prefix=a&after=a", ayder_one_key=b"1"))["parameter"] == "after"


async def test_a_list_reports_expiry_times_and_the_revision_to_watch_from(clocks: Clocks) -> None:
    async with running() as client:
        await put(client, "lease", b"v", "?ttl_ms=500")
        await put(client, "k")
        page = await client.get("/kv/app")
        assert page["items"] == [{"key": "k", "cas": 2}, {"key": "lease", "cas": 1, "expires_at_ms": clocks.wall_ms + 500}]
        assert (page["revision"], page["log_time_ms"]) == (2, clocks.wall_ms)
        assert (await client.get(f"/kv/app?watch=1&since={page['revision']}"))["changes"] == []


@pytest.mark.sampled
@pytest.mark.parametrize("query", ["limit=x", "after_b64=%25", "values=2", "watch=maybe", "prefix=" + "p" * 1025])
async def test_a_list_rejects_invalid_parameters(query: str) -> None:
    async with running() as client:
        error = await refused(client, "GET", f"/kv/app?{query}")
        assert (error["status"], error["parameter"]) == (400, query.partition("=")[0])


# -- namespaces -----------------------------------------------------------------------------------------------------
async def namespaces(client: Client, limit: int = 100) -> list[str]:
    """Return the namespaces from all pages of the listing."""
    names: list[str] = []
    after = ""
    for _ in range(100):
        page = await client.get(f"/kv?limit={limit}&after={after}")
        names += page["namespaces"]
        after = page["next_after"]
        if after is None:
            return names
    raise AssertionError("the list has no end")


async def test_only_namespaces_with_keys_are_listed() -> None:
    async with running() as client:
        assert await namespaces(client) == []
        names = {"a", "ab", "abc", "app", "Z", "z.9", "n" * 128}
        for name in names:
            for key in ("%00", "k", "%FF%FF%FF"):
                await client.call("PUT", f"/kv/{name}/{key}", b"v", ok=200)
        await client.call("PUT", "/schemas/order", {"type": "avro", "schema": '"string"'}, ok=200)
        await client.call("PUT", "/kv/app/once", b"v", headers={b"idempotency-key": b"1"}, ok=200)
        for limit in (1, 2, 7, 100):  # the node's internal namespaces are not listed
            found = await namespaces(client, limit)
            assert len(found) == len(names) and set(found) == names
        for key in ("%00", "k", "%FF%FF%FF"):
            await client.call("DELETE", f"/kv/ab/{key}", ok=200)
        assert set(await namespaces(client)) == names - {"ab"}


@pytest.mark.slow
async def test_a_namespace_page_skips_many_namespaces_that_the_token_cannot_access() -> None:
    async with running(scoped_tokens(team="kv:team.*")) as client:
        for name in (*(f"app{n:03}" for n in range(210)), "team.blue", "team.red"):
            await client.call("PUT", f"/kv/{name}/k", b"v", ok=200)
        page = await client.holding("team").get("/kv?limit=1")
        assert len(page["namespaces"]) == 1 and page["next_after"] == page["namespaces"][0]
        assert len(await namespaces(client, 150)) == 212


async def test_a_token_lists_the_namespaces_it_may_use() -> None:
    async with running(scoped_tokens(team="kv:team.*", writer="produce:*")) as client:
        for name in ("app", "team.blue", "team.red", "zoo"):
            await client.call("PUT", f"/kv/{name}/k", b"v", ok=200)
        team = client.holding("team")
        assert [set(await namespaces(team, limit)) for limit in (1, 2, 100)] == [{"team.blue", "team.red"}] * 3
        for query in ("limit=1", "limit=1&after=app", "limit=1&after=team.blue", "limit=1&after=team.red"):
            page = await team.get(f"/kv?{query}")
            assert page["next_after"] in (None, *page["namespaces"]), "where to go on is no name that the token may not see"
        assert (await client.holding("writer").call("GET", "/kv")).json()["scope"] == "kv"
        for query, parameter in (("after=%2F", "namespace"), ("limit=x", "limit")):
            error = await refused(client, "GET", f"/kv?{query}")
            assert (error["status"], error["parameter"]) == (400, parameter)


# -- authorisation and limits -----------------------------------------------------------------------------------
async def test_scopes_name_the_namespace() -> None:
    async with running(scoped_tokens(app="kv:app", team="kv:team.*", all="kv", writer="produce:*")) as client:
        app, team, everyone, writer = (client.holding(token) for token in ("app", "team", "all", "writer"))
        for method, target in (("PUT", "/kv/{}/k"), ("GET", "/kv/{}/k"), ("GET", "/kv/{}"), ("DELETE", "/kv/{}/k")):
            for namespace, allowed in (("app", (app, everyone)), ("team.blue", (team, everyone)), ("other", (everyone,))):
                for who in (app, team, everyone, writer):
                    reply = await who.call(method, target.format(namespace), b"v" if method == "PUT" else b"")
                    if who in allowed:
                        assert reply.status in (200, 404), reply
                    else:
                        assert (reply.status, reply.json()["scope"]) == (403, f"kv:{namespace}")


async def test_an_oversized_value_is_rejected_before_its_body_is_read() -> None:
    async with running(kv__max_value_bytes=100) as client:
        request = await client.ask("PUT", "/kv/app/k", b"x" * 100)
        assert request.status == 200
        with pytest.raises(AssertionError):  # the application sets a body limit of 100 bytes, which the server enforces
            await client.ask("PUT", "/kv/app/k", b"x" * 101)


@pytest.mark.slow
async def test_a_full_store_accepts_only_deletes_and_reads() -> None:
    async with running(kv__map_bytes=16 << 20, kv__max_overlay_bytes=64 << 20) as client:
        written = 0
        for number in range(40):
            reply = await client.call("PUT", f"/kv/app/{number}", b"x" * (1 << 20))
            if reply.status != 200:
                break
            written += 1
        assert 7 <= written < 40  # the history holds a second copy of each value
        assert (reply.status, reply.json()["error"], reply.json()["outcome"]) == (507, "kv_full", "not_applied")
        assert len(await value(client, "0")) == 1 << 20
        assert (await client.call("DELETE", "/kv/app/0", ok=200)).json()["deleted"] is True


@pytest.mark.slow
async def test_ready_warns_for_as_long_as_the_store_is_full() -> None:
    async with running(kv__map_bytes=16 << 20, kv__history_bytes=1 << 20) as client:

        async def put(key: int) -> int:
            await client.node.kv_flusher.flush()
            async with client.node.kv_flusher.paused():
                warns = "the KV store is full" in str(await client.get("/ready"))
                status = (await client.call("PUT", f"/kv/app/{key}", bytes(1 << 20))).status
            assert warns == (status == 507)
            return status

        assert {await put(key) for key in range(18)} == {200, 507}
        for key in range(8):
            await client.call("DELETE", f"/kv/app/{key}", ok=200)
        assert await put(0) == 200


async def test_ready_warns_while_unflushed_changes_make_puts_fail() -> None:
    async with running(kv__max_overlay_bytes=1 << 20) as client:
        async with client.node.kv_flusher.paused():
            statuses = [(await client.call("PUT", f"/kv/app/{number}", bytes(600_000))).status for number in range(3)]
            assert statuses == [200, 200, 503]
            assert "kv.max_overlay_bytes" in str(await client.get("/ready"))
        await client.node.kv_flusher.flush()
        assert "kv.max_overlay_bytes" not in str(await client.get("/ready"))


# -- hash collisions and concurrency ----------------------------------------------------------------------------
@pytest.mark.slow
async def test_keys_with_colliding_hashes_are_distinct() -> None:
    """Put colliding keys and many others, read them all, then delete every second one."""
    async with running() as client:
        known = ["user:38164", "user:79000", *(f"user:{n}" for n in range(500))]
        known = list(dict.fromkeys(known))
        async with trio.open_nursery() as nursery:
            for key in known:
                nursery.start_soon(put, client, key, key.encode())
        for key in known:
            assert await value(client, key) == key.encode()
        for key in known[::2]:
            await client.call("DELETE", f"/kv/app/{key}", ok=200)
        left = sorted(known[1::2])
        assert await pages(client, "limit=1000") == left


@pytest.mark.slow
async def test_exactly_one_of_many_concurrent_conditional_writes_wins() -> None:
    async with running() as client:
        for round_ in range(20):
            current = (await client.get("/kv/app/k"))["cas"] if round_ else 0
            statuses: list[int] = []

            async def attempt(number: int, current: int = current, statuses: list[int] = statuses) -> None:
                reply = await client.call("PUT", f"/kv/app/k?cas={current}", b"%d" % number)
                statuses.append(reply.status)

            async with trio.open_nursery() as nursery:
                for number in range(8):
                    nursery.start_soon(attempt, number)
            assert sorted(statuses) == [200] + [409] * 7
