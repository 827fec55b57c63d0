"""An HTTP/2 client for tests: ``Session`` does no I/O, and ``connected`` runs one on a Trio stream.

It uses ``hyperframe`` and ``hpack`` directly, because ``h2`` reads nothing after a GOAWAY and sends no malformed request.
"""

import contextlib

import attrs
import hpack
import trio
from h2.errors import ErrorCodes
from hyperframe import frame as frames

from tests.support.waiting import HANG_S

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
MAX_FRAME_BYTES = 16384
DEFAULT_WINDOW = 65535
LARGE_WINDOW = 1 << 30


@attrs.define(eq=False)
class Exchange:
    """One request, and as much of its response as has arrived."""

    number: int
    status: int | None = None
    headers: dict[bytes, bytes] = attrs.Factory(dict)
    body: bytes = b""
    interim: list[int] = attrs.Factory(list)
    is_complete: bool = False
    reset_code: int | None = None
    is_refused: bool = False
    """Whether the server has said that it did not process the request, with REFUSED_STREAM or GOAWAY."""

    @property
    def has_ended(self):
        return self.is_complete or self.is_refused or self.reset_code is not None


class Session:
    """The client's side of a connection. ``window`` is the number of bytes that the server may send on each stream."""

    def __init__(self, *, window=LARGE_WINDOW, authority="localhost"):
        self.authority = authority
        self.exchanges = {}
        self.settings = {}
        self.goaways = []
        """The last stream and the error code of each GOAWAY received."""
        self.encoder = hpack.Encoder()
        self._decoder = hpack.Decoder()
        self._input = bytearray()
        self._output = bytearray(PREFACE)
        self._credit = {0: DEFAULT_WINDOW}
        """The send window of the connection, and that of each stream less the server's initial window."""
        self._uploads = {}
        self.send(frames.SettingsFrame(settings={frames.SettingsFrame.INITIAL_WINDOW_SIZE: window}))
        self.send(frames.WindowUpdateFrame(0, LARGE_WINDOW))

    def send(self, frame):
        self._output += frame.serialize()

    def take_output(self):
        output = bytes(self._output)
        self._output.clear()
        return output

    def fields(self, method, target):
        return [(":method", method), (":scheme", "http"), (":authority", self.authority), (":path", target)]

    def request(self, method, target, body=b"", headers=(), *, end=True):
        """Start a request. ``headers`` is a dict or a list of pairs. Without ``end``, ``upload`` continues the body."""
        pairs = headers.items() if isinstance(headers, dict) else headers
        exchange = self.open([*self.fields(method, target), *pairs], end=end and not body)
        if body:
            self.upload(exchange, body, end=end)
        return exchange

    def translate(self, raw):
        """Start the same request as the bytes of an HTTP/1.1 request without chunks."""
        head, _, body = raw.partition(b"\r\n\r\n")
        request_line, *lines = head.split(b"\r\n")
        method, _, target = request_line.removesuffix(b" HTTP/1.1").partition(b" ")
        headers = [(name.lower(), value.strip(b" \t")) for name, _, value in (line.partition(b":") for line in lines)]
        fields = [(b":method", method), (b":scheme", b"http"), (b":path", target)]
        fields += [(b":authority", value) for name, value in headers if name == b"host"]
        fields += [(name, value) for name, value in headers if name not in (b"host", b"connection")]
        exchange = self.open(fields, end=not body)
        if body:
            self.upload(exchange, body, end=True)
        return exchange

    def open(self, fields, *, end=True):
        """Start a stream with exactly these fields."""
        exchange = Exchange(2 * len(self.exchanges) + 1)
        exchange.is_refused = any(exchange.number > last for last, _ in self.goaways)
        self.exchanges[exchange.number] = exchange
        self._credit[exchange.number] = 0
        self.send_fields(exchange, fields, end=end)
        return exchange

    def send_fields(self, exchange, fields, *, end):
        block = self.encoder.encode(fields, huffman=False)
        parts = [frames.HeadersFrame(exchange.number, block[:MAX_FRAME_BYTES], flags=["END_STREAM"] * end)]
        for start in range(MAX_FRAME_BYTES, len(block), MAX_FRAME_BYTES):
            parts.append(frames.ContinuationFrame(exchange.number, block[start : start + MAX_FRAME_BYTES]))
        parts[-1].flags.add("END_HEADERS")
        for part in parts:
            self.send(part)

    def upload(self, exchange, data, *, end=False):
        """Send more of a request's body, as fast as the server's windows allow."""
        earlier, _ = self._uploads.get(exchange.number, (b"", False))
        self._uploads[exchange.number] = (memoryview(bytes(earlier) + data), end)
        self._continue_upload(exchange.number)

    def _continue_upload(self, number):
        initial_window = self.settings.get(frames.SettingsFrame.INITIAL_WINDOW_SIZE, DEFAULT_WINDOW)
        data, end = self._uploads.pop(number)
        while (room := min(MAX_FRAME_BYTES, self._credit[0], initial_window + self._credit[number])) or not data:
            piece, data = data[:room], data[room:]
            self._credit[0] -= len(piece)
            self._credit[number] -= len(piece)
            self.send(frames.DataFrame(number, bytes(piece), flags=["END_STREAM"] * (end and not data)))
            if not data:
                return
        self._uploads[number] = (data, end)

    def cancel(self, exchange):
        self._uploads.pop(exchange.number, None)
        self.send(frames.RstStreamFrame(exchange.number, ErrorCodes.CANCEL))

    def widen(self, exchange, size):
        """Let the server send ``size`` more bytes of a response."""
        self.send(frames.WindowUpdateFrame(exchange.number, size))

    def receive(self, data):
        self._input += data
        while len(self._input) >= (size := 9 + int.from_bytes(self._input[:3])):
            whole = memoryview(self._input[:size])
            del self._input[:size]
            frame, _ = frames.Frame.parse_frame_header(whole[:9])
            frame.parse_body(whole[9:])
            if isinstance(frame, frames.WindowUpdateFrame):
                self._credit[frame.stream_id] += frame.window_increment
            elif frame.stream_id:
                self._on_stream_frame(self.exchanges[frame.stream_id], frame)
            else:
                self._on_connection_frame(frame)
        for number in tuple(self._uploads):
            self._continue_upload(number)

    def _on_connection_frame(self, frame):
        if isinstance(frame, frames.GoAwayFrame):
            self.goaways.append((frame.last_stream_id, frame.error_code))
            for exchange in self.exchanges.values():
                exchange.is_refused |= exchange.number > frame.last_stream_id
        elif isinstance(frame, frames.SettingsFrame) and "ACK" not in frame.flags:
            self.settings |= frame.settings
            self.send(frames.SettingsFrame(flags=["ACK"]))

    def _on_stream_frame(self, exchange, frame):
        if isinstance(frame, frames.RstStreamFrame):
            self._uploads.pop(exchange.number, None)
            if exchange.reset_code is None:
                exchange.reset_code = frame.error_code
                exchange.is_refused |= frame.error_code == ErrorCodes.REFUSED_STREAM
            return
        assert not exchange.has_ended, frame
        if isinstance(frame, frames.HeadersFrame):
            (_, status), *headers = self._decoder.decode(frame.data, raw=True)
            if int(status) < 200:
                exchange.interim.append(int(status))
            else:
                exchange.status = int(status)
                exchange.headers = dict(headers)
        else:
            exchange.body += frame.data
        exchange.is_complete = "END_STREAM" in frame.flags


class Http2Client(Session):
    """A ``Session`` on a stream. Any number of tasks may use it at once."""

    def __init__(self, stream, **options):
        self._has_output = trio.Event()
        self._changed = trio.Event()
        super().__init__(**options)
        self.stream = stream
        self.is_closed = False

    def send(self, frame):
        super().send(frame)
        self._has_output.set()

    async def call(self, method, target, body=b"", headers=()):
        """Send a request and return its ``Exchange``, which is incomplete if the stream or the connection ended early."""
        return await self.response(self.request(method, target, body, headers))

    async def response(self, exchange):
        await self.until(lambda: exchange.has_ended)
        return exchange

    async def until(self, condition):
        """Wait until the condition holds or the connection has closed."""
        with trio.fail_after(HANG_S):
            await trio.lowlevel.checkpoint()
            while not (condition() or self.is_closed):
                await self._changed.wait()

    async def _read(self):
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in self.stream:
                self.receive(data)
                self._changed.set()
                self._changed = trio.Event()
        self.is_closed = True
        self._changed.set()

    async def _write(self):
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                await self._has_output.wait()
                self._has_output = trio.Event()
                await self.stream.send_all(self.take_output())


@contextlib.asynccontextmanager
async def connected(stream, **options):
    """Yield a client on a TCP stream, or on an ``SSLStream`` that offers ``h2``, and close the stream afterwards."""
    client = Http2Client(stream, **options)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client._read)
            nursery.start_soon(client._write)
            yield client
            nursery.cancel_scope.cancel()
    finally:
        await trio.aclose_forcefully(stream)
