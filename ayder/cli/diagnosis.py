"""Judges facts about a node, its machine and its cluster: what is well, what to look at, what must be mended, and how.

Owns: the limits beyond which something is a problem. Must not know: where the facts come from (``doctor.py``), clocks.

The facts are those of ``GET /admin/checkup``, of ``/ready`` and ``/ha/nodes``; ``sync_s``, which are measured times; and
``now_s``, seconds since 1970. What is missing is not judged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from ayder.cli.progress import bytes_text
from ayder.cli.values import duration_text

__all__ = ["OK", "PROBLEM", "WARNING", "Finding", "findings"]

OK: Final = "ok"
WARNING: Final = "warning"
PROBLEM: Final = "problem"
Facts = Mapping[str, Any]
Needed = Mapping[str, Any]
"""``limit``, which may be ``None``, and what is ``wanted``."""

_SLOW_SYNC_S: Final = 0.01
_STALLED_SYNC_S: Final = 0.5
_CLOCK_MS: Final = 500
_CERTIFICATE_S: Final = 14 * 86_400
_FULL_SHARE: Final = 0.1
_SOON_S: Final = 7 * 86_400
_PAGES: Final = {"disk is full": "full-disk", "clock": "time", "timestamps": "time", "token": "renew", "certificate": "renew"}
"""The page of the manual for what a node says of itself, by a word of it."""
_SEGMENTS: Final = 4
"""Compaction copies what a segment keeps, and a checkpoint is written beside the old one."""


class Finding(NamedTuple):
    """``mend`` says what to do about it; empty: nothing."""

    state: str
    subject: str
    text: str
    mend: str = ""


def findings(facts: Facts) -> Iterator[Finding]:
    """All findings for which there are facts, in a fixed order."""
    for subject, (judge, needed) in _JUDGES.items():
        if all(name in facts for name in needed):
            for found in judge(*[facts[name] for name in needed]):
                yield Finding(found[0], subject, *found[1:])


Judged = Iterator[tuple[str, ...]]


def _sync(times: list[float]) -> Judged:
    """A write is acknowledged after a sync."""
    ordered = sorted(times)
    median, worst = ordered[len(ordered) // 2], ordered[-1]
    text = f"a sync takes {_ms(median)}, at worst {_ms(worst)}"
    if worst >= _STALLED_SYNC_S:
        yield WARNING, text, "leaders change when a disk stalls: look what else writes to it, or raise raft.election_timeout_ms"
    elif median >= _SLOW_SYNC_S:
        yield WARNING, text, "every write waits so long: an SSD with power-loss protection is a hundred times faster"
    else:
        yield OK, text


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms"


def _space(disk: dict[str, int] | None) -> Judged:
    if disk is None:
        yield WARNING, "there is no data directory yet", "name that of the node with --data"
        return
    free, total = disk["free_bytes"], disk["total_bytes"]
    text = f"{bytes_text(free)} of {bytes_text(total)} are free"
    if free <= disk["reserve_bytes"] + disk["segment_bytes"]:
        yield PROBLEM, text, "writes are refused, or will be soon: delete records, shorten their retention, or enlarge the disk"
    elif free < max(_FULL_SHARE * total, _SEGMENTS * disk["segment_bytes"]):
        yield WARNING, text, "delete records, shorten their retention, or enlarge the disk"
    else:
        yield OK, text


def _growth(disk: dict[str, int] | None, history: dict[str, Any]) -> Judged:
    """At the rate of the last hour: retention removes records later than they come."""
    sizes, times = history["figures"]["log_bytes"], history["figures"]["time_ms"]
    if disk is None or len(sizes) < 2 or sizes[-1] <= sizes[0]:
        return
    per_second = (sizes[-1] - sizes[0]) * 1000 / (times[-1] - times[0])
    left_s = disk["free_bytes"] / per_second
    text = f"the log grows by {bytes_text(round(per_second * 3600))} an hour"
    if left_s < _SOON_S:
        yield WARNING, f"{text}: the disk is full in {duration_text(left_s * 1000 // 3_600_000 * 3_600_000 or 3_600_000)}", _LESS
    else:
        yield OK, text


_LESS: Final = "limit what topics keep: `ayder topic set '*' --keep 7d`"


def _clock(is_synchronised: bool | None) -> Judged:
    if is_synchronised is False:
        yield WARNING, "the kernel was never told that its clock is right", "run chrony or systemd-timesyncd"
    elif is_synchronised:
        yield OK, "something keeps it right"


def _limits(files: Needed, memory: Needed, space: Needed) -> Judged:
    yield _enough("open files", files, str, "raise LimitNOFILE, or lower http.max_connections")
    yield _enough("memory", memory, bytes_text, "give it more, or lower http.max_answers_in_flight_bytes")
    if space["limit"] is not None and space["limit"] < space["wanted"]:
        text = f"address space: kv.map_bytes takes {bytes_text(space['wanted'])}, and {bytes_text(space['limit'])} are allowed"
        yield PROBLEM, text, "remove the limit (ulimit -v), or lower kv.map_bytes"


def _enough(what: str, needed: Needed, written: Callable[[int], str], mend: str) -> tuple[str, ...]:
    limit, wanted = needed["limit"], needed["wanted"]
    if limit is None or limit >= wanted:
        return OK, f"{what}: enough for what the settings allow"
    return WARNING, f"{what}: the settings allow for {written(wanted)}, and there are {written(limit)}", mend


def _certificates(certificates: list[dict[str, Any]], now_s: float) -> Judged:
    for one in certificates:
        name = f"the certificate for {one['for']}"
        if one["ends_s"] is None:
            yield PROBLEM, f"{name} cannot be read: {one['error']}", f"look at {one['file']}"
            continue
        ends = datetime.fromtimestamp(one["ends_s"], UTC).strftime("%Y-%m-%d")
        if one["ends_s"] <= now_s:
            yield PROBLEM, f"{name} ended on {ends}", f"replace {one['file']} and its key: no restart is needed"
        elif one["ends_s"] < now_s + _CERTIFICATE_S:
            yield WARNING, f"{name} ends on {ends}", f"replace {one['file']} and its key: no restart is needed"
        else:
            yield OK, f"{name} is valid until {ends}"


def _clients(reached_by: str) -> Judged:
    if reached_by == "http":
        yield WARNING, "clients send their tokens unencrypted", "set http.tls_certificate, or put a proxy with TLS in front"
    else:
        yield OK, "clients are on this machine" if reached_by == "loopback" else "clients use TLS"


def _tokens(may_use_dev: str) -> Judged:
    if may_use_dev == "everybody":
        yield PROBLEM, "anyone may use the token 'dev', with all rights", "configure auth.tokens, and remove auth.insecure_dev"
    else:
        yield OK, "'dev' works on this machine only" if may_use_dev == "this machine" else "'dev' is refused"


def _access(anonymous_scopes: list[str], prefix_warnings: list[str]) -> Judged:
    """What clients can do without a token."""
    for warning in prefix_warnings:
        yield WARNING, warning, "remove the prefix from auth.skip_prefixes"
    text = f"requests without a token have the scopes {', '.join(anonymous_scopes)}"
    if {"*", "admin"} & set(anonymous_scopes):
        yield WARNING, f"{text}, so anyone can delete topics", "list only the topics to publish in auth.anonymous_scopes"
    elif anonymous_scopes:
        yield OK, text


def _page_about(text: str) -> str:
    page = next((page for word, page in _PAGES.items() if word in text), "operations")
    return f"`ayder docs {page}` has what to do"


def _node(ready: dict[str, Any]) -> Judged:
    for reason in ready["reasons"]:
        yield PROBLEM, reason, _page_about(reason)
    for warning in ready["warnings"]:
        yield WARNING, warning, _page_about(warning)
    if not ready["reasons"] and not ready["warnings"]:
        yield OK, "it serves, and warns of nothing"


def _release(release: str) -> Judged:
    yield OK, f"this node runs {release}"


def _members(members: list[dict[str, Any]]) -> Judged:
    """What the node hears of the others itself."""
    for one in members:
        name, ahead_ms = one["node_id"], one["clock_ahead_ms"]
        if one["refusal"]:
            yield PROBLEM, f"{name} refuses this node: {one['refusal']}", "see to it that they run one release in one cluster"
        elif not one["connected"]:
            yield PROBLEM, f"this node cannot reach {name}", f"start {name}, or look at the network between them"
        elif one["older_release"]:
            yield WARNING, f"{name} runs an older release", "upgrade it: until then, new features are refused"
        elif ahead_ms is not None and abs(ahead_ms) > _CLOCK_MS:
            side = "ahead of" if ahead_ms > 0 else "behind"
            yield WARNING, f"the clock of {name} is {duration_text(abs(ahead_ms))} {side} this one", "run chrony on all machines"
        else:
            yield OK, f"{name} is connected, speaks the same protocol, and has the same time"


def _copies(nodes: list[dict[str, Any]]) -> Judged:
    """What the leader knows."""
    for one in nodes:
        lag = f" by {one['lag_entries']:,} entries of the log" if one["lag_entries"] else ""
        if one["state"] == "unreachable":
            yield PROBLEM, f"the leader hears nothing of {one['node_id']}", f"start {one['node_id']}, or look at its machine"
        elif one["state"] != "ready":
            yield (
                WARNING,
                f"{one['node_id']} is {one['state']}{lag}",
                "wait; if that stays so, its disk or its network is too slow",
            )


_JUDGES: Final[dict[str, tuple[Callable[..., Judged], tuple[str, ...]]]] = {
    "node": (_node, ("ready",)),
    "release": (_release, ("release",)),
    "members": (_members, ("members",)),
    "copies": (_copies, ("nodes",)),
    "disk": (_sync, ("sync_s",)),
    "space": (_space, ("disk",)),
    "growth": (_growth, ("disk", "history")),
    "clock": (_clock, ("clock_synchronised",)),
    "limits": (_limits, ("open_files", "memory_bytes", "address_space_bytes")),
    "certificates": (_certificates, ("certificates", "now_s")),
    "clients": (_clients, ("clients",)),
    "tokens": (_tokens, ("dev_token",)),
    "access": (_access, ("anonymous_scopes", "prefix_warnings")),
}
"""By subject: who judges it, and the facts that it takes."""
