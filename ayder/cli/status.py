"""``ayder status``: show the state of each node. Exits with 0 if all nodes are ready without warnings and one leads."""

from __future__ import annotations

import argparse
import json
from typing import Any, Final, NamedTuple

from ayder.cli.calls import Call, path_of
from ayder.cli.commands import Options
from ayder.cli.listing import print_json, print_table
from ayder.cli.metrics_text import samples
from ayder.cli.node import Node
from ayder.cli.one_node import NoAnswer, get
from ayder.cli.outcomes import DONE, REFUSED, UNAVAILABLE, Ended
from ayder.cli.progress import amount, bytes_text
from ayder.client import Refused

__all__ = ["add_arguments", "members", "run"]

_PATIENCE_S: Final = 2.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add nothing: ``ayder status`` takes only the common options."""


class Member(NamedTuple):
    """A cluster member, as listed by the membership endpoint."""

    name: str
    url: str
    is_leader: bool = False


def members(node: Node) -> list[Member]:
    """Return the cluster's members, or the configured URLs if the token may not list the members."""
    try:
        known = node.json(Call("GET", path_of("ha", "membership")))["membership"]["nodes"]
    except Refused:
        return [Member("", url) for url in node.target.urls]
    shown = [one for one in known if one["is_voter"] or one["is_learner"]]  # A removed member may still be in `cluster.nodes`.
    if len(shown) == 1:  # A standalone node may not know the address that reaches it.
        return [Member(shown[0]["node_id"], node.target.urls[0], is_leader=True)]
    return [Member(one["node_id"], one["http_url"], one["is_leader"]) for one in shown]


def run(options: Options) -> int:
    """Print a table of the nodes, followed by their warnings and errors."""
    found = [_facts(member) for member in members(Node(options))]
    if all("error" in facts for facts in found):
        raise Ended(UNAVAILABLE, "; ".join(facts["error"] for facts in found))
    if options.output == "json":
        print_json(found)
    else:
        newest = max(facts.get("commit_index", 0) for facts in found)
        print_table(("NODE", "ADDRESS", "ROLE", "STATE", "BEHIND", "LOG"), [_row(facts, newest) for facts in found])
        for facts in found:
            for text in (*facts.get("reasons", ()), *facts.get("warnings", ()), *([facts["error"]] if "error" in facts else ())):
                print(f"{facts['node']}: {text}")
    is_well = all(facts.get("ready") and not facts["warnings"] for facts in found) and any(facts.get("leader") for facts in found)
    return DONE if is_well else REFUSED


def _facts(member: Member) -> dict[str, Any]:
    """Return a node's self-reported status, or a dictionary with ``error`` if the node does not respond."""
    about = {"node": member.name or member.url, "url": member.url}
    try:
        state = json.loads(get(member.url, "/ready", timeout_s=_PATIENCE_S)[1])
        metrics = samples(get(member.url, "/metrics", timeout_s=_PATIENCE_S)[1].decode())
    except (NoAnswer, ValueError) as error:
        return {**about, "error": f"no answer: {error}"}
    return {**about, **state, "log_bytes": int(metrics["ayder_log_bytes", ""])}


def _row(facts: dict[str, Any], newest: int) -> tuple[object, ...]:
    if "error" in facts:
        return facts["node"], facts["url"], None, "no answer", None, None
    state = "ready" if facts["ready"] else "not ready"
    behind = amount(newest - facts["applied_index"])
    return facts["node"], facts["url"], facts["role"], state, behind, bytes_text(facts["log_bytes"])
