"""``ayder doctor``: check a running node, this machine, or both for problems.

This module collects the data and ``diagnosis.py`` evaluates it. The command changes nothing and examines one node, the first
that is ready, which reports on the other members. Server code is imported only to check the machine.

Examples:
  ayder doctor                                  check the default node
  ayder doctor --config /etc/ayder/ayder.toml   check this machine against these settings
  ayder doctor --data /var/lib/ayder -s http://127.0.0.1:1109
"""

from __future__ import annotations

import argparse
import errno
import json
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any, Final

from ayder.cli.commands.admin.diagnosis import PROBLEM, Finding, findings
from ayder.cli.exit_codes import DONE, REFUSED, UNAVAILABLE, CommandExit, UsageError
from ayder.cli.remote.cluster import CONTACT_TIMEOUT_S, cluster_health, find_contact, is_judged
from ayder.cli.remote.direct import NoResponse, get
from ayder.cli.remote.listing import paginate, print_json
from ayder.cli.remote.session import Node
from ayder.cli.runner import Options
from ayder.client.errors import AyderError
from ayder.formats.avro_types import has_bytes

_ENDPOINTS: Final = {
    "checkup": "/admin/checkup?members=1",
    "nodes": "/ha/nodes?forward=1",
    "history": "/metrics/history",
    "streams": "/streams?consistency=local",
}
QUEUE_PROBLEMS: Final = "/broker/queues?problems=1&limit=1000&forward=1"
_PROBLEM_LISTS: Final = {"queues": QUEUE_PROBLEMS, "groups": "/broker/groups?problems=1&limit=1000&forward=1"}
_UNKNOWN_OUTPUTS: Final = "/broker/erase/outputs?forward=1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data", metavar="DIR", help="check this machine, and measure the disk that holds this data directory")
    parser.add_argument("--config", metavar="FILE.toml", help="check this machine against the settings in this file")
    parser.add_argument("--json", action="store_true", help="print one JSON object per finding (same as -o json)")


def run(options: Options) -> int:
    """Print the findings. Return 1 if any of them is a problem."""
    if options.curl:
        raise UsageError("--curl is not supported, because `ayder doctor` sends several requests")
    is_local = options.data is not None or options.config is not None
    data = measured = _inspect_machine(options) if is_local else {}
    if not is_local or options.server or options.context:
        data = measured | _inspect_node(options)  # the node's own limits override those of this shell
        if "sync_s" in measured:
            data["sync_s"] = measured["sync_s"]
    results = list(findings({**data, "now_s": time.time()}))
    if options.json or options.output == "json":
        print_json(finding._asdict() for finding in results)
    else:
        print("\n".join(map(_line, results)))
    return REFUSED if any(finding.state == PROBLEM for finding in results) else DONE


def _line(finding: Finding) -> str:
    fix = f". Fix: {finding.mend}" if finding.mend else ""
    return f"{finding.state:<7}  {finding.subject:<12}  {finding.text}{fix}"


def _inspect_machine(options: Options) -> dict[str, Any]:
    """Collect data about this machine, as a node with the given settings would see it."""
    from ayder.config.launch import config_from_process  # noqa: PLC0415
    from ayder.config.loading import ConfigError  # noqa: PLC0415
    from ayder.http.access.exposure import prefix_warnings  # noqa: PLC0415
    from ayder.http.routes import table  # noqa: PLC0415
    from ayder.node.monitoring.host_info import machine_info, sync_times  # noqa: PLC0415
    from ayder.storage.filesystem import ownership  # noqa: PLC0415

    flags = {} if options.data is None else {"storage.data_dir": options.data}
    try:
        config = config_from_process(flags, config_path=options.config)
    except ConfigError as error:
        raise UsageError(str(error)) from None
    data: dict[str, Any] = dict(machine_info(config))
    data["anonymous_scopes"] = config.auth.anonymous_scopes
    data["prefix_warnings"] = prefix_warnings(config.auth.skip_prefixes, table())
    directory = config.storage.data_dir
    if paths := ownership.unusable_files(directory):
        data["unusable_files"] = (ownership.describe_unusable(directory, paths), ownership.chown_advice(directory))
    if data["disk"] is not None:
        try:
            data["sync_s"] = sync_times(config.storage.data_dir)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # the other findings matter most when the disk is full
                raise CommandExit(REFUSED, f"{directory}: {error.strerror}; run this command as the node's user") from None
    return data


def _inspect_node(options: Options) -> dict[str, Any]:
    """Collect data from a running node. Raise ``CommandExit`` if it is unreachable or rejects the token."""
    node = Node(options)
    timeout_s = node.timeout_s
    has_choice = len(node.target.urls) > 1 and not options.has_explicit_timeout
    contact = find_contact(node.target, CONTACT_TIMEOUT_S if has_choice else timeout_s)
    url = contact.url
    data: dict[str, Any] = {"ready": contact.readiness, "passed_over": contact.passed_over}
    try:
        for name, path in _ENDPOINTS.items():
            status, body = get(url, path, node.target.token, timeout_s=timeout_s)
            response = json.loads(body)
            if status in (401, 403) and name != "streams":  # /streams needs the consume scope, so it is optional
                raise CommandExit(REFUSED, f"{response['message']}; `ayder doctor` needs a token with the admin scope")
            if status == 200:
                data[name] = response
    except (NoResponse, ValueError) as error:
        raise CommandExit(UNAVAILABLE, f"the node did not respond: {error}") from None
    if not data["ready"]["reasons"]:  # these requests need a leader and a topic scope, so they are optional
        with suppress(NoResponse, ValueError):
            for name, path in _PROBLEM_LISTS.items():
                status, body = get(url, path, node.target.token, timeout_s=timeout_s)
                if status == 200:
                    data[name] = json.loads(body)[name]
            status, body = get(url, _UNKNOWN_OUTPUTS, node.target.token, timeout_s=timeout_s)
            if status == 200:
                data["unknown_outputs"] = json.loads(body)
        with suppress(AyderError):
            data["undecided_topics"] = list(_undecided_topics(node))
    if "nodes" in data:
        data["archive_keeps_versions"] = data["nodes"].get("archive_keeps_versions", False)  # only the leader knows
        del data["nodes"]
    if (health := cluster_health(contact, node.target.token, timeout_s)) is not None:
        data["health"] = health
        if is_judged(health):
            data["nodes"] = health["nodes"]
    about: dict[str, Any] = data.pop("checkup", {})
    if "member_reports" in about:
        data["reports"] = [about, *about["member_reports"]]
    return data | about | _sync_times(data.get("history"))


def _undecided_topics(node: Node) -> Iterator[dict[str, Any]]:
    """Yield the Avro topics with decimals or bytes whose owner has not chosen between the two kinds of JSON."""

    @cache
    def needs_choice(name: str, version: int | None) -> bool:
        schema = node.get("schemas", name) if version is None else node.get("schemas", name, "versions", str(version))
        return schema["type"] == "avro" and has_bytes(schema["schema"])

    for topic in paginate(node, "/broker/topics", "topics"):
        setting = topic.get("schema")
        with suppress(AyderError):  # the token may not read this schema
            if setting is not None and setting["encoding"] == "json" and needs_choice(setting["name"], setting["version"]):
                yield topic


def _sync_times(history: dict[str, Any] | None) -> dict[str, list[float]]:
    """Return the node's disk sync times for the last hour, as the ``sync_s`` input of the checks.

    These are the median log append time of each interval, plus the highest p99.
    """
    if history is None:
        return {}
    medians, slowest = (
        [value / 1000 for value in history["figures"][name] if value is not None] for name in ("append_p50_ms", "append_p99_ms")
    )
    return {"sync_s": [*medians, max(slowest)]} if medians and slowest else {}
