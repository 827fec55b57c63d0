"""Logger names are part of the public interface."""

import pathlib
import re

import ayder

PACKAGE = pathlib.Path(ayder.__file__).parent
LOGGERS = {
    "ayder.fetch", "ayder.http.answers", "ayder.http.app", "ayder.http.asgi", "ayder.http.asgi_requests", "ayder.http.front",
    "ayder.http.server", "ayder.kv_recovery", "ayder.kv_upkeep", "ayder.log_cleaner", "ayder.node", "ayder.raft.driver",
    "ayder.raft.peer_inbound", "ayder.raft.peer_outbound", "ayder.raft.snapshot_stream", "ayder.scrubber",
    "ayder.storage.kv_exports", "ayder.stream_engine", "ayder.stream_runner",
}  # fmt: skip


def test_loggers_keep_their_released_names() -> None:
    """Operators filter logs by these names. A new module may add a logger named after itself."""
    found = [
        name for path in PACKAGE.rglob("*.py") for name in re.findall(r"getLogger\((.+)\)", path.read_text(encoding="utf-8"))
    ]
    assert {name.strip('"') for name in found} >= LOGGERS
