"""Handler of ``GET /admin/checkup``: facts from which `ayder doctor` says what an operator should mend.

Owns: the reply. Must not know: how facts about the machine are found (``node/machine.py``), which of them is a problem. Of the
other members it says what this node hears of them.
"""

from __future__ import annotations

from typing import Final

import attrs
import trio

from ayder import __version__
from ayder.http.context import Context
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.router import Route, Scope
from ayder.node.machine import machine_info
from ayder.raft import system_clocks
from ayder.raft.peers.handshake import NEWEST_VERSION
from ayder.raft.peers.network import PeerClocks, PeerStatus

__all__ = ["ROUTES"]

_NO_STORE: Final = ((b"cache-control", b"no-store"),)


def checkup(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``GET /admin/checkup``."""

    async def run() -> Response:
        config = context.config  # with the tokens as they were renewed
        config = attrs.evolve(config, auth=attrs.evolve(config.auth, tokens=context.authenticator.tokens))
        facts = await trio.to_thread.run_sync(machine_info, config)
        members = [_member(name, peer) for name, peer in sorted(context.node.peer_status().items())]
        about = {"ok": True, "node_id": config.raft.node_id, "release": __version__}
        access = {"anonymous_scopes": context.authenticator.anonymous_scopes, "prefix_warnings": context.prefix_warnings}
        return json_response({**about, **facts, **access, "members": members}, headers=_NO_STORE)

    return Work(run)


def _member(name: str, peer: PeerStatus) -> dict[str, object]:
    spoken = peer.newest_version
    return {
        "node_id": name,
        "connected": peer.connected,
        "refusal": peer.refusal or None,
        "older_release": bool(spoken) and spoken < NEWEST_VERSION,
        "clock_ahead_ms": None if peer.clocks is None else _ahead_ms(peer.clocks),
    }


def _ahead_ms(clocks: PeerClocks) -> int:
    """How far the wall clock of a peer was ahead of that of this node when it told it."""
    age_ms = (system_clocks.boot_clock_ns() - clocks.at_ns) // 1_000_000
    return clocks.wall_ms + age_ms - system_clocks.wall_clock_ms()


ROUTES = (Route("GET", "/admin/checkup", checkup, Scope("admin"), summary="Facts that `ayder doctor` judges"),)
