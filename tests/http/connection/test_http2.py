"""What only HTTP/2 has: independent streams, flow control and GOAWAY. ``test_contract.py`` covers the rest."""

import gc
import random
import re
import sys

import pytest
import trio
from h2.errors import ErrorCodes
from hyperframe import frame as frames

from ayder.http.connection import http2, http2_frames
from ayder.http.connection.http2_frames import MAX_STREAM_ID, MAX_STREAMS
from ayder.http.messages import Response
from tests.http.corpus import CASES
from tests.http.protocols import Http1, Http2, toy_server
from tests.support.http2 import DEFAULT_WINDOW
from tests.support.soak import in_soak

MIB = 1 << 20
GET = [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/")]
WINDOW_SETTING = frames.SettingsFrame.INITIAL_WINDOW_SIZE


@pytest.fixture(autouse=True)
def no_unexpected_errors(caplog):
    yield
    assert not [record for record in caplog.get_records("call") if "closing a connection" in record.message]


async def check_unaffected(server, client, pending):
    """Check that an earlier request to ``/later`` still gets its response, and that the connection stays open."""
    server.toy.deferred[0].resolve(Response(200, b"done"))
    await client.settle()
    assert (pending.body, pending.is_complete, client.goaways) == (b"done", True, [])


# --- bad requests

_ONE_REQUEST = re.compile(rb"[^\r\n]+ HTTP/1\.1\r\n([^\r\n:]+:[^\r]*\r\n)*\r\n(?!.*HTTP/).*", re.DOTALL)


def without_next_request(case):
    return re.sub(rb"(?<=.)GET / HTTP/1.1\r\nHost: a\r\n\r\n$", b"", case.raw, flags=re.DOTALL)


def has_a_meaning_in_http2(case):
    is_about_framing = re.search(rb"(?i)transfer-encoding|connection:|upgrade:|/bye", case.raw) or 411 in case.statuses
    return case.statuses and not is_about_framing and _ONE_REQUEST.fullmatch(without_next_request(case))


@pytest.mark.sampled
@pytest.mark.parametrize("case", [case for case in CASES if has_a_meaning_in_http2(case)], ids=lambda case: case.name)
async def test_the_corpus_gets_the_same_statuses_and_affects_no_other_stream(case, autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = client.request("POST", "/later")
        exchange = client.translate(without_next_request(case))
        await client.settle()
        assert (exchange.status or {ErrorCodes.PROTOCOL_ERROR: 400}[exchange.reset_code]) == case.statuses[0]
        assert len(server.toy.seen) <= 1 + case.requests
        await check_unaffected(server, client, pending)


MALFORMED = {
    "no fields": [],
    "no path": GET[:3],
    "an empty path": [*GET[:3], (":path", "")],
    "two paths": [*GET, (":path", "/")],
    "a late pseudo-field": [*GET[:3], ("host", "a"), GET[3]],
    "an unknown pseudo-field": [*GET, (":protocol", "websocket")],
    "capitals": [*GET, ("X", "y")],
    "another host": [*GET, ("host", "b")],
    "a transfer coding": [*GET, ("transfer-encoding", "chunked")],
    "te": [*GET, ("te", "gzip")],
    "a line break in a value": [*GET, ("x", "y\r\nauthorization: z")],
    "a line break in the path": [*GET[:3], (":path", "/ HTTP/1.1\r\nx: y")],
    "a length without a body": [*GET, ("content-length", "1")],
}


@pytest.mark.parametrize("name", MALFORMED)
async def test_malformed_fields_reset_only_their_stream(name, autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = client.request("POST", "/later")
        exchange = client.open(MALFORMED[name])
        await client.settle()
        assert (exchange.reset_code, len(server.toy.seen)) == (ErrorCodes.PROTOCOL_ERROR, 1)
        await check_unaffected(server, client, pending)


@pytest.mark.parametrize("has_trailers", [False, True])
@pytest.mark.parametrize("body", [b"ab", b"abc", b"abcd"])
async def test_only_a_body_of_the_declared_length_is_accepted(body, has_trailers, autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = client.request("POST", "/later")
        exchange = client.request("POST", "/", body, {"content-length": "3"}, end=not has_trailers)
        if has_trailers:
            client.send_fields(exchange, [("x", "y")], end=True)
        await client.settle()
        expected = ([b"abc"], None) if len(body) == 3 else ([], ErrorCodes.PROTOCOL_ERROR)
        assert ([request.body for request in server.toy.seen[1:]], exchange.reset_code) == expected
        await check_unaffected(server, client, pending)


async def test_a_rejected_body_is_dropped_up_to_a_limit(monkeypatch, autojump_clock):
    monkeypatch.setattr("ayder.http.connection.http2_stream.MAX_LINGER_BYTES", 400_000)
    monkeypatch.setattr(http2_frames, "RECEIVE_WINDOW_BYTES", 100_000)  # dropped bytes must reopen the windows too
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = client.request("POST", "/later")
        short = await client.call("POST", "/forbidden", bytes(300_000))
        long = await client.call("POST", "/forbidden", bytes(500_000), end=False)
        assert (short.status, short.reset_code, long.status, long.reset_code) == (403, None, 403, ErrorCodes.NO_ERROR)
        await check_unaffected(server, client, pending)


async def test_a_stream_beyond_the_limit_is_refused(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        exchanges = [client.request("POST", "/later") for _ in range(MAX_STREAMS + 1)]
        await client.settle()
        assert [exchange for exchange in exchanges if exchange.is_refused] == exchanges[-1:]
        await check_unaffected(server, client, exchanges[0])
        assert (await client.call("GET", "/")).status == 200


async def test_a_reset_cancels_only_its_own_request(autojump_clock):
    tasks = trio.lowlevel.ParkingLot()
    async with toy_server(Http2) as server:
        server.toy.work = tasks.park
        client = server.connect()
        pending = client.request("POST", "/later")
        for path, end in (("/later", True), ("/work", True), ("/", False)):
            client.cancel(await client.call("POST", path, b"x", end=end))
        await client.settle()
        assert (server.toy.deferred[1].abandoned, len(tasks), server.state.bodies.held) == (True, 0, 0)
        await check_unaffected(server, client, pending)


# --- GOAWAY


async def test_neither_the_clients_goaway_nor_a_closing_response_ends_other_streams(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = client.request("POST", "/later")
        client.request("GET", "/bye")
        client.send(frames.GoAwayFrame())
        await client.settle(3)
        await check_unaffected(server, client, pending)


async def test_an_idle_connection_refuses_a_request_in_transit_however_often_it_was_pinged(autojump_clock):
    async with toy_server(Http2, idle_timeout_ms=3000) as server:
        client = server.connect()
        await client.call("GET", "/")
        client.reads = False
        for _ in range(4):
            client.send(frames.PingFrame())
            await client.settle(1)
        client.reads = True
        assert (await client.call("POST", "/")).is_refused
        assert (client.goaways, len(server.toy.seen)) == ([(1, ErrorCodes.NO_ERROR)], 1)


async def test_a_stop_answers_or_refuses_each_request_of_a_client_that_ignores_goaway(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        await client.call("POST", "/later")
        server.state.drain()
        for _ in range(15):
            client.request("POST", "/later")
            await client.settle(0.2)
        for deferred in server.toy.deferred:
            deferred.succeed(b"{}")
        await client.settle()
        accepted = len(server.toy.deferred)
        assert 5 < accepted < 16
        outcomes = [(exchange.is_complete, exchange.is_refused) for exchange in client.exchanges.values()]
        assert outcomes == [(True, False)] * accepted + [(False, True)] * (16 - accepted)
        assert client.goaways == [(MAX_STREAM_ID, 0), (2 * accepted - 1, 0)]
        assert client.is_closed


async def test_goaway_waits_briefly_for_the_requests_in_progress(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        pending = await client.call("POST", "/later")
        server.state.drain()
        await client.settle(0.2)
        assert client.goaways == []
        server.toy.deferred[0].succeed(b"{}")
        await client.settle()
        assert (pending.status, client.goaways) == (200, [(MAX_STREAM_ID, 0)])


async def test_the_deadline_of_a_stop_refuses_only_requests_that_had_no_effect(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        upload = await client.call("POST", "/", b"x", end=False)
        write = await client.call("POST", "/later")
        next(iter(server.state.connections)).lost()
        await client.settle()
        assert (upload.is_refused, write.is_refused, client.goaways) == (True, False, [(3, 0)])


async def test_overlapping_uploads_that_get_401_do_not_keep_their_connection_at_a_limit(autojump_clock):
    async with toy_server(Http2, max_connections=1) as server:
        server.state.admitted.admit("192.0.2.1")
        client = server.connect()
        for _ in range(10):
            client.request("POST", "/unauthorized", end=False)
            await client.settle(1)
        assert client.is_closed


# --- flow control


@pytest.mark.parametrize(
    ("bytes_per_second", "timeout_s", "status"),
    [(1100, 60, 200), (100, 60, 408), (1100, 20, 408)],
    ids=["fast enough", "too slow", "too long"],
)
async def test_the_lowest_upload_rate_applies_to_the_connection(bytes_per_second, timeout_s, status, autojump_clock):
    async with toy_server(Http2, body_timeout_ms=timeout_s * 1000) as server:
        server.toy.body_limit = MIB
        client = server.connect()
        await client.call("POST", "/", bytes(100_000))  # an earlier upload earns no time
        uploads = [await client.call("POST", "/", end=False) for _ in range(20)]
        for upload in uploads:
            client.upload(upload, bytes(2 * bytes_per_second), end=True)
            await client.settle(2)
        assert uploads[-1].status == status


@pytest.mark.parametrize("window_of", ["stream", "widened stream", "connection"])
@pytest.mark.parametrize(("window", "timeouts"), [(99_000, 1), (100_000, 2), (350_000, 4), (950_000, 9)])
async def test_a_large_closed_window_has_more_time_to_reopen(window_of, window, timeouts, monkeypatch, autojump_clock):
    monkeypatch.setattr("ayder.http.connection.http2_stream._BYTES_PER_EXTRA_TIMEOUT", 100_000)
    if window_of == "connection":
        monkeypatch.setattr("tests.support.http2.LARGE_WINDOW", window - DEFAULT_WINDOW)
    async with toy_server(Http2, write_stall_timeout_ms=1000) as server:
        client = server.connect(window={"stream": window, "widened stream": 0, "connection": MIB}[window_of])
        download = client.request("GET", "/large")
        if window_of == "widened stream":
            client.widen(download, window)
        await client.settle(timeouts)
        assert (len(download.body), download.reset_code) == (window, None)
        await client.settle(0.6)
        assert download.reset_code == ErrorCodes.CANCEL


async def test_the_leader_waits_as_long_for_a_follower_that_relays_a_download(autojump_clock):
    async with toy_server(Http1, write_stall_timeout_ms=1000) as server:
        server.toy.stream = lambda send: send(bytes(MIB))
        follower = server.connect()
        follower.reads = False
        await follower.call("GET", "/stream", headers={"ayder-forwarded-by": "n2"})
        await trio.sleep(9)
        assert server.state.connections
        await trio.sleep(3)
        assert not server.state.connections


async def test_credited_bytes_earn_no_time(monkeypatch, autojump_clock):
    monkeypatch.setattr("ayder.http.connection.http2_stream._BYTES_PER_EXTRA_TIMEOUT", 100_000)
    async with toy_server(Http2, write_stall_timeout_ms=1000) as server:
        client = server.connect(window=90_000)
        download = await client.call("GET", "/large")
        for _ in range(5):
            client.widen(download, 90_000)
            await client.settle()
        await client.settle(1.6)
        assert download.reset_code == ErrorCodes.CANCEL


async def test_a_client_may_upload_megabytes_in_one_round_trip(autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        await client.settle()
        client.request("POST", "/", bytes(8 * MIB))
        assert len(client.take_output()) > 8 * MIB


@pytest.mark.parametrize("path", ["/large", "/stream"])
async def test_a_closed_window_times_out_only_its_own_stream(path, autojump_clock):
    sent = []

    async def endless(send):
        try:
            while True:
                await send(bytes(60))
                sent.append(60)
        finally:
            sent.append("ended")

    async with toy_server(Http2, write_stall_timeout_ms=3000) as server:
        server.toy.stream = endless
        client = server.connect(window=100)
        stalled, slow = client.request("GET", path), client.request("GET", "/large")
        for _ in range(4):
            assert stalled.reset_code is None
            client.widen(slow, 100)
            await client.settle(1)
        assert (len(stalled.body), stalled.reset_code) == (100, ErrorCodes.CANCEL)
        assert (len(slow.body), slow.reset_code) == (500, None)
        assert sent == ([60, "ended"] if path == "/stream" else [])


async def test_downloads_share_a_slow_link_without_timeouts_and_let_new_requests_through(autojump_clock):
    async with toy_server(Http2, write_stall_timeout_ms=1000) as server:
        client = server.connect()
        client.reads = False
        downloads = [client.request("GET", "/large") for _ in range(40)]
        await client.settle()
        small = client.request("GET", "/")
        with trio.fail_after(200):
            while not (small.is_complete and all(download.body for download in downloads)):
                await client.settle(0.7)
                client.read()
        assert not any(download.has_ended for download in downloads)


# --- bounded cost


@pytest.mark.parametrize("path", ["/large", "/work"])
async def test_a_client_that_never_reads_leaves_memory_for_the_others(path, autojump_clock):
    async def work():
        return Response(200, bytes(1_000_000))

    async with toy_server(Http2, max_answers_in_flight_bytes=8 * MIB, max_pipelined_requests=2) as server:
        server.toy.work = work
        client = server.connect(window=0)
        for _ in range(20):
            client.request("GET", path)
        await client.settle()
        assert server.state.held_response_bytes < 5 * MIB
        assert (await client.call("POST", "/large")).is_refused
        assert (await server.connect().call("GET", "/large")).status == 200


@pytest.mark.parametrize("piece_bytes", [None, 300_000, 1_000_000], ids=["whole", "streamed", "streamed in parts"])
async def test_responses_that_no_503_can_replace_are_reset_beyond_half_of_the_memory(piece_bytes, autojump_clock):
    async def work():
        if piece_bytes is None:
            return Response(200, bytes(1_000_000))
        return Response(200, stream=lambda send: send(bytes(piece_bytes)))

    async with toy_server(Http2, max_answers_in_flight_bytes=4 * MIB, max_pipelined_requests=2) as server:
        server.toy.work = work
        client, other = server.connect(window=0), server.connect(window=0)
        write = await client.call("POST", "/later")
        exchanges = [client.request("POST", "/work") for _ in range(20)]
        others = [await other.call("POST", "/later") for _ in range(5)]
        await client.settle()
        assert 2 * MIB < server.state.held_response_bytes < 3 * MIB

        # Neither a small response nor a client within its share is affected.
        server.toy.deferred.pop(0).succeed(b"{}")
        for deferred in server.toy.deferred:
            deferred.resolve(Response(200, bytes(100_000)))
        for reader in (client, other):
            reader.send(frames.SettingsFrame(settings={WINDOW_SETTING: MIB}))
            await reader.settle()
        assert all(exchange.is_complete for exchange in (write, *others))
        outcomes = {(len(exchange.body), exchange.reset_code) for exchange in exchanges}
        assert outcomes == {(piece_bytes or 1_000_000, None), (0, ErrorCodes.ENHANCE_YOUR_CALM)}


async def test_an_unread_response_does_not_keep_the_body_of_its_request(autojump_clock):
    async with toy_server(Http2) as server:
        await server.connect(window=0).call("POST", "/resolved", b"a body")
        bodies = [server.toy.seen.pop().body, bytes(6)]
        server.toy.opened.clear()
        received, unused = map(sys.getrefcount, bodies)
        assert received == unused


OVERHEAD = {
    "resets": lambda client: client.cancel(client.request("POST", "/later")),
    "empty data": lambda client: client.send(frames.DataFrame(1)),
    "pings": lambda client: client.send(frames.PingFrame()),
    "settings": lambda client: client.send(frames.SettingsFrame()),
    "priorities": lambda client: client.send(frames.PriorityFrame(1)),
    "window updates": lambda client: client.send(frames.WindowUpdateFrame(0, 1)),
    "goaways": lambda client: client.send(frames.GoAwayFrame()),
    "unknown frames": lambda client: client.send(frames.ExtensionFrame(0xFA, 0)),
}


@pytest.mark.parametrize("name", OVERHEAD)
async def test_frames_without_a_request_have_a_rate_limit(name, monkeypatch, autojump_clock):
    monkeypatch.setattr(http2_frames, "MAX_OVERHEAD_FRAMES", 20)
    monkeypatch.setattr(http2_frames, "OVERHEAD_PERIOD_SECONDS", 1)
    async with toy_server(Http2) as server:
        client = server.connect()
        await client.call("POST", "/", end=False)
        for count in (15, 20, 21):
            assert not client.is_closed
            for _ in range(count):
                OVERHEAD[name](client)
            await client.settle(1.3)
        assert [code for _, code in client.goaways] == [ErrorCodes.ENHANCE_YOUR_CALM]


async def test_ordinary_requests_and_downloads_do_not_reach_that_limit(monkeypatch, autojump_clock):
    monkeypatch.setattr(http2_frames, "MAX_OVERHEAD_FRAMES", 5)
    async with toy_server(Http2) as server:
        client = server.connect(window=16384)
        for _ in range(10):
            client.upload(client.request("POST", "/later", b"x", end=False), b"", end=True)
        download = await client.call("GET", "/large")
        for _ in range(10):
            client.widen(download, 16384)
            await client.settle()
        assert (len(download.body), client.goaways) == (11 * 16384, [])


ENDLESS = {
    "a frame": b"\xff\xff\xff\x00\x00\x00\x00\x00\x01" + bytes(70_000),
    "headers": frames.HeadersFrame(1).serialize() + frames.ContinuationFrame(1, bytes(16384)).serialize() * 5,
    "empty headers": frames.HeadersFrame(1).serialize() + frames.ContinuationFrame(1).serialize() * 100,
    "headers that expand": frames.HeadersFrame(1, b"\x90" * 2000, flags=["END_HEADERS"]).serialize(),
}


@pytest.mark.parametrize("name", ENDLESS)
async def test_oversized_input_ends_the_connection(name, autojump_clock):
    async with toy_server(Http2) as server:
        client = server.connect()
        await client.settle()
        client.unsent = ENDLESS[name]
        await client.settle()
        assert client.is_closed
        assert client.goaways[0][1] != ErrorCodes.NO_ERROR


@pytest.mark.parametrize("is_slice_over", [False, True])
async def test_a_burst_of_requests_takes_turns_with_other_clients(is_slice_over, monkeypatch, autojump_clock):
    monkeypatch.setattr(http2, "MAX_COST_PER_TURN", 1000 if is_slice_over else 4)
    async with toy_server(Http2) as server:
        clients = [server.connect() for _ in range(3)]
        for client in clients:
            await client.settle()
        if is_slice_over:  # each time slice lasts for four requests
            poller, run_iteration, began = server.state.poller, server.state.poller._run_iteration, [0]
            poller._run_iteration = lambda: (began.append(len(server.toy.seen)), run_iteration())
            poller.is_slice_over = lambda: len(server.toy.seen) >= began[-1] + 4
        for number, client in enumerate(clients):
            for _ in range(20):
                client.request("GET", f"/{number}")
            client.write()
        await clients[0].settle()
        paths = [request.path for request in server.toy.seen]
        assert [len(set(paths[start : start + 12])) for start in range(0, 60, 12)] == [3] * 5


COSTLY = OVERHEAD | {
    "resets after the response": lambda client: client.cancel(client.request("GET", "/")),
    "tasks": lambda client: client.request("GET", "/work"),
    "malformed requests": lambda client: client.open(MALFORMED["capitals"]),
    "large headers": lambda client: client.request("GET", "/", headers={"x": "y" * 600 + str(len(client.exchanges))}),
}


@pytest.mark.parametrize("name", COSTLY)
async def test_other_tasks_run_after_a_few_costly_frames(name, monkeypatch, autojump_clock):
    parsed = []
    receive = http2_frames.Frames._receive
    async with toy_server(Http2) as server:
        poller = server.state.poller
        poller.is_slice_over = lambda: not poller._slice_ends_ns  # only after ``end_slice``
        server.toy.work = trio.sleep_forever
        client = server.connect()
        await client.call("POST", "/", end=False)
        monkeypatch.setattr(http2_frames.Frames, "_receive", lambda self, frame: parsed.append(frame) or receive(self, frame))
        for _ in range(80):
            COSTLY[name](client)
        client.write()
        while (before := len(parsed)) < 80:
            await trio.lowlevel.checkpoint()
            assert len(parsed) - before <= 60  # each of the poller's two tasks may have run twice


@pytest.mark.slow
async def test_a_connection_does_not_grow_with_its_requests_or_settings(autojump_clock):
    async def blocks_after(rounds):
        for _ in range(rounds):
            first = len(client.exchanges)
            client.unsent += b"\x00\x02\x58\x04\0\0\0\0\0" + b"".join(
                (100 + first + n).to_bytes(2) + bytes(4) for n in range(100)
            )
            for number in range(first, first + 100):
                client.request("GET", f"/{number}")
            await client.settle()
            assert client.exchanges[2 * first + 1].status == 200
            client.exchanges = dict.fromkeys(client.exchanges)
        gc.collect()
        return sys.getallocatedblocks() - len(client.exchanges)  # the client keeps each stream's number

    async with toy_server(Http2) as server:
        server.toy.open = lambda _: 0
        server.toy.respond = lambda request: Response(200, headers=((b"location", request.path),))
        client = server.connect()
        client.send(frames.SettingsFrame(settings={frames.SettingsFrame.HEADER_TABLE_SIZE: 1 << 30}))
        await client.settle()
        before = await blocks_after(16)
        assert await blocks_after(16) - before < 800


# --- random conversations


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [*range(10), *map(in_soak, range(10, 200))])
async def test_interleaved_streams_get_their_own_responses(seed, autojump_clock):
    """Uploads, resets, window changes and pauses are mixed at random. Each request that was not reset gets its body back."""
    chance = random.Random(seed)
    async with toy_server(Http2) as server:
        server.toy.body_limit = MIB
        client = server.connect(window=1000)
        await client.settle()
        bodies, uploading = {}, []
        for _ in range(150):
            action = chance.choice(["open", "upload", "upload", "reset", "widen", "resize", "settle"])
            if action == "open" or not uploading:
                uploading.append(client.request("POST", "/", b"x", end=False))
                bodies[uploading[-1]] = b"x"
            elif action == "upload":
                exchange, data = chance.choice(uploading), chance.randbytes(chance.choice([0, 1, 16384, 90_000]))
                bodies[exchange] += data
                client.upload(exchange, data, end=(is_last := chance.random() < 0.6))
                if is_last:
                    uploading.remove(exchange)
            elif action == "reset":
                client.cancel(exchange := chance.choice(list(bodies)))
                del bodies[exchange]
                uploading = [other for other in uploading if other is not exchange]
            elif action == "widen":
                client.widen(chance.choice(list(bodies)), chance.choice([1, 50_000]))
            elif action == "resize":
                client.send(frames.SettingsFrame(settings={WINDOW_SETTING: chance.choice([0, 1000, MIB])}))
            else:
                client.reads = chance.random() < 0.5
                await client.settle()
        for exchange in uploading:
            client.upload(exchange, b"", end=True)
        client.send(frames.SettingsFrame(settings={WINDOW_SETTING: MIB}))
        client.reads = True
        await client.settle()
        assert {exchange: exchange.body for exchange in bodies if exchange.is_complete} == bodies
        assert server.state.held_response_bytes == server.state.bodies.held == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 20))])
async def test_damaged_frames_cause_no_unexpected_error_and_no_connection_outlasts_them(seed, autojump_clock):
    chance = random.Random(seed)
    async with toy_server(Http2, idle_timeout_ms=1000) as server:
        for _ in range(80):
            client = server.connect(window=1)
            client.reads = False
            preface = client.take_output()
            upload = client.request("POST", "/", b"ab", {"content-length": "2"}, end=False)
            client.widen(client.request("GET", "/"), 5)
            client.request("POST", "/forbidden", b"x")
            client.send_fields(upload, [("x", "y")], end=True)
            client.cancel(upload)
            damaged = bytearray(client.take_output())
            for _ in range(2):
                damaged[chance.randrange(len(damaged))] = chance.choice([*range(10), chance.randrange(256)])
            client.unsent = preface + damaged
            await client.settle()
        await trio.sleep(25)
        assert not server.state.connections
