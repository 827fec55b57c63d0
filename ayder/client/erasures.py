"""Erasures: the request that erases what is stored about somebody, and how far the nodes are with it.

Owns: the form of these calls. Must not know: how calls are repeated.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from ayder.client.plans import Pause, Plan, W, call
from ayder.client.rules import Call, json_of
from ayder.client.session import Resource, Session

__all__ = ["ErasedKeys", "Erasure", "erase_call", "progress_call"]

ErasedKeys = str | bytes | Iterable[str | bytes]
"""One key, or several."""
POLL_INTERVAL_S: Final = 0.5
WORK_S: Final = 10.0
"""The nodes may take so long before the answer: continuous queries stop first."""


class Erasure(Resource[W]):
    """One erasure. Nobody can read what it erased any more; ``wait`` for the files."""

    def __init__(self, session: Session, answer: Mapping[str, Any]) -> None:
        super().__init__(session)
        self.id = int(answer["id"])
        self.info = answer
        """The newest answer of a node, with the fields of ``GET /broker/erase/{id}``."""

    @property
    def done(self) -> bool:
        """Whether no file of any node has anything left, by the newest answer."""
        return bool(self.info["done"])

    @property
    def members(self) -> Mapping[str, bool]:
        """Which nodes have nothing left, by the newest answer."""
        found: Mapping[str, bool] = self.info["members"]
        return found

    @call
    def refresh(self, *, timeout: float | None = None) -> Plan[bool]:
        """Ask again how far it is; returns ``done``."""
        self.info = yield from self._session.policy.execute(progress_call(self.id, timeout))
        return self.done

    @call
    def wait(self, timeout: float | None = None) -> Plan[bool]:
        """Wait until it is done, for at most so many seconds; returns ``done``. The nodes go on without you.

        Without ``timeout`` it outlives failures of all nodes; with one it raises ``Unavailable`` if none answers in that time.
        """
        policy = self._session.policy
        deadline = math.inf if timeout is None else policy.now() + timeout
        while not self.done and (left := deadline - policy.now()) > 0:
            yield Pause(min(POLL_INTERVAL_S, left))
            if timeout is None:
                self.info = yield from policy.execute_until_available(progress_call(self.id))
            else:
                self.info = yield from policy.execute(progress_call(self.id, max(left, POLL_INTERVAL_S)))
        return self.done


def erase_call(
    keys: ErasedKeys, topics: str | Iterable[str], stored: Mapping[str, ErasedKeys], timeout: float | None
) -> Call[Mapping[str, Any]]:
    """``POST /broker/erase``. It may be sent again: what was erased stays so."""
    body = {
        "keys": _encoded(keys),
        "topics": topics if topics == "*" else [topics] if isinstance(topics, str) else list(topics),
        "stored": [{"namespace": namespace, "key": key} for namespace, named in stored.items() for key in _encoded(named)],
    }
    text = json.dumps(body).encode()
    return Call("POST", "/broker/erase", json_of, {"encoding": "b64"}, text, timeout=timeout, wait_s=WORK_S)


def progress_call(number: int, timeout: float | None = None) -> Call[Mapping[str, Any]]:
    """``GET /broker/erase/{id}``."""
    return Call("GET", f"/broker/erase/{number}", json_of, changes=False, timeout=timeout)


def _encoded(keys: ErasedKeys) -> list[str]:
    given = [keys] if isinstance(keys, str | bytes) else keys
    return [base64.b64encode(key.encode() if isinstance(key, str) else key).decode() for key in given]
