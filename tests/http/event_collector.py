"""A client for server-sent event streams that are run in-process."""

from __future__ import annotations

import attrs
import trio

from ayder.http.messages import Response

EVENT_STREAM = {b"accept": b"text/event-stream"}


@attrs.define
class EventCollector:
    """Runs a streaming response and collects its chunks.

    Each send blocks until ``open`` is set, so a test simulates a stalled client by leaving it unset.
    """

    response: Response
    sent: list[bytes] = attrs.field(factory=list)
    open: trio.Event = attrs.field(factory=trio.Event)
    ended: bool = False
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)

    async def send(self, chunk: bytes) -> None:
        self.sent.append(chunk)
        await self.open.wait()
        await trio.lowlevel.checkpoint()

    async def run(self) -> None:
        assert self.response.stream is not None
        with self.scope:
            await self.response.stream(self.send)
            self.ended = True

    @property
    def events(self) -> list[dict[str, str]]:
        """The fields of each event received so far, without comments."""
        found = []
        for block in b"".join(self.sent).decode().split("\n\n"):
            lines = [line.partition(": ") for line in block.split("\n") if line and not line.startswith(":")]
            if lines:
                found.append({name: value for name, _, value in lines})
        return found
