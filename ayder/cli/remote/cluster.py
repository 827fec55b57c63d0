"""Finds a node that can speak for its cluster, and gets the cluster's health from it.

Any of a command's URLs may be down, or lead to a node that was removed or has lost its disk. Such a node has wrong ideas of who
the members are, so the first node that is ready is asked, and another only if none is.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final, NamedTuple

from ayder.cli.exit_codes import UNAVAILABLE, CommandExit
from ayder.cli.remote.direct import NoResponse, get
from ayder.cli.remote.targets import Target
from ayder.model.cluster_health import ClusterHealth, assess

CONTACT_TIMEOUT_S: Final = 5.0
"""For each of several URLs, so that a node that hangs does not hold up the command."""


class Contact(NamedTuple):
    url: str
    readiness: dict[str, Any]
    """The node's response to ``/ready``."""
    passed_over: dict[str, str]
    """What is wrong with each other URL that was tried."""


def readiness(url: str, timeout_s: float) -> dict[str, Any]:
    """Return a node's ``/ready``, with the cluster's health unless it runs 0.15.0. Raises ``NoResponse``."""
    status, body = get(url, "/ready?cluster=1", timeout_s=timeout_s)
    with suppress(ValueError):
        if isinstance(state := json.loads(body), dict) and "ready" in state:
            return state
    raise NoResponse(f"{url} responded with status {status}, and not like a node", status)


def find_contact(target: Target, timeout_s: float) -> Contact:
    """Return the first node that is ready, or else the first that responds. Raises ``CommandExit`` if none does."""
    faults = {}
    not_ready = {}
    for url in target.urls:
        try:
            state = readiness(url, timeout_s)
        except NoResponse as error:
            faults[url] = f"no answer: {error}"
            continue
        if state["ready"]:
            return Contact(url, state, faults)
        faults[url] = f"{url} is not ready: {'; '.join(state['reasons'])}"
        not_ready[url] = state
    if not not_ready:
        raise CommandExit(UNAVAILABLE, "; ".join(faults.values()))
    url = next(iter(not_ready))
    del faults[url]
    return Contact(url, not_ready[url], faults)


def admin_get(url: str, path: str, token: str, timeout_s: float) -> Any:
    """Return a node's JSON response, or ``None`` if there is none, for example because the token lacks the scope."""
    with suppress(NoResponse, ValueError):
        status, body = get(url, path, token, timeout_s=timeout_s)
        if status == 200:
            return json.loads(body)
    return None


def is_judged(health: ClusterHealth) -> bool:
    """Return whether a leader has judged the members. Any other node reports at least its own state as unknown."""
    return any(node["role"] == "leader" for node in health["nodes"]) and all(
        node["state"] != "unknown" for node in health["nodes"]
    )


def cluster_health(contact: Contact, token: str, timeout_s: float) -> ClusterHealth | None:
    """Return the leader's judgement of the cluster, or else what the contact knows. A node of 0.15.0 may know nothing."""
    health: ClusterHealth | None = contact.readiness.get("cluster")
    if (health is not None and is_judged(health)) or contact.readiness["leader"] is None:
        return health
    listed = admin_get(contact.url, "/ha/nodes?forward=1", token, timeout_s)
    if listed is None:
        return health
    members = [node for node in listed["nodes"] if node["role"] != "none"]  # 0.15.0 also lists removed nodes
    return assess([{"healthy": node["state"] == "ready"} | node for node in members])
