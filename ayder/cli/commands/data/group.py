"""``ayder group``: list, show, reset and delete consumer groups."""

from __future__ import annotations

from functools import partial
from typing import Any

from ayder.cli.commands.data.shared_groups import ONE_QUEUE_ADVICE, confirm_deletion
from ayder.cli.exit_codes import DONE, REFUSED, UsageError
from ayder.cli.output.progress import amount, counted, records_text, say, warn
from ayder.cli.output.questions import can_ask
from ayder.cli.parsing.values import lag_text
from ayder.cli.remote.deletions import delete_each
from ayder.cli.remote.dry_runs import DRY_RUN, expected_effect, print_effect
from ayder.cli.remote.listing import paginate, print_json, print_lines, print_table, report_result
from ayder.cli.remote.offsets import position_argument
from ayder.cli.remote.session import Node
from ayder.cli.requests import json_call, path_of, without_none
from ayder.cli.runner import Action, Options, argument

_GROUPS = path_of("broker", "groups")
_BEHIND_S = 60
"""``ls --long`` shows the column BEHIND only if some group is at least this many seconds behind."""


def _list(options: Options) -> None:
    node = Node(options)
    groups = [group for group in paginate(node, _GROUPS, "groups") if group["group"].startswith(options.prefix)]
    if options.output == "json":
        print_json(groups)
    elif not options.long:
        print_lines(group["group"] for group in groups)
    else:
        shown = [node.get("broker", "groups", group["group"]) for group in groups]
        rows = [(group["group"], _topics(group), amount(group["lag"]), lag_text(group)) for group in shown]
        columns = 4 if any(group.get("lag_seconds", 0) >= _BEHIND_S for group in shown) else 3
        print_table(("GROUP", "TOPICS", "LAG", "BEHIND")[:columns], [row[:columns] for row in rows])


def _topics(group: dict[str, Any]) -> str:
    """Return the names of a group's topics."""
    return ",".join(sorted({part["topic"] for part in group["topics"]}))


def _show(options: Options) -> None:
    response = Node(options).get("broker", "groups", options.group)
    if options.output == "json":
        print_json([response])
        return
    behind = f", {lag_text(response)} behind" if response["lag"] and "lag_seconds" in response else ""
    print(f"{options.group}: {records_text(response['lag'])} to process{behind}")
    if response.get("removed"):
        print(f"deleted before the group had committed them: {records_text(response['removed'])}")
    rows = [
        (part["topic"], part["partition"], _next(part["committed_offset"]), part["high_watermark"], part["lag"])
        for part in response["partitions"]
    ]
    print_table(("TOPIC", "PARTITION", "NEXT", "END", "LAG"), rows)
    if members := response.get("members"):
        print()
        print_table(("MEMBER", "PARTITIONS"), [(member["member"], _partitions(member["partitions"])) for member in members])
    for problem in response.get("problems", ()):
        warn(problem["message"])


def _partitions(by_topic: dict[str, list[int]]) -> str:
    return " ".join(f"{topic}/{','.join(map(str, numbers))}" for topic, numbers in by_topic.items()) or "none"


def _next(committed: int | None) -> int | None:
    return None if committed is None else committed + 1


def _seek(options: Options) -> None:
    node = Node(options)
    place = options.place
    is_offset = place.kind == "offset"
    if is_offset and options.partition is None:
        raise UsageError("an offset is valid in only one partition, so --partition is required when seeking to an offset")
    to = f"offset:{place.value}" if is_offset else place.word
    body = without_none({"topic": options.topic, "to": to, "partition": options.partition})
    reset = json_call("POST", path_of("broker", "groups", options.group, "reset"), body)
    if options.dry_run:
        print_effect(node, options, reset, _effect_text)
        return

    effect = expected_effect(node, options, reset, _effect_text)
    if is_offset:  # a node of 0.15.0 does not know offset:N
        body = {"topic": options.topic, "group": options.group, "partition": options.partition}
        response = node.json(json_call("POST", path_of("broker", "commit"), {**body, "next_offset": place.value, "reset": True}))
        response = {"partitions": [{"partition": options.partition, "next_offset": place.value}], **response}
    else:
        response = node.json(reset)
    places = ", ".join(f"{part['partition']}: {part['next_offset']}" for part in response["partitions"])
    report_result(options, response, f"{options.group} will resume {options.topic} at (partition: offset) {places}{effect}")
    if "warning" in response:
        say(f"warning: {response['warning']}")


def _effect_text(effect: dict[str, Any]) -> str:
    def counted(count: int) -> str:
        return f"up to {records_text(count)}" if count and effect["is_upper_bound"] else records_text(count)

    return f"this skips {counted(effect['skipped'])}, and repeats {counted(effect['repeated'])}"


def _remove(options: Options) -> int:
    node = Node(options)
    if options.topic is not None:
        remove_topic = partial(_remove_topic, node, options.topic, force=options.force)
        return delete_each(options, node, options.groups, remove_topic, partial(_report_topic_removal, options))
    if can_ask() and not options.yes and not options.curl:
        confirm_deletion(node, options.groups)
    remove = partial(node.delete, "broker", "groups", force=options.force)
    return delete_each(options, node, options.groups, remove, partial(_report_removal, options))


def _remove_topic(node: Node, topic: str, group: str, *, force: bool) -> Any:
    return node.delete("broker", "groups", group, "topics", topic, force=force)


def _report_topic_removal(options: Options, group: str, response: Any) -> int:
    if response["deleted"]:
        sentence = f"the offsets of {group} in {options.topic} were deleted"
    else:
        sentence = f"group {group} has no offsets in {options.topic}"
    report_result(options, response, sentence)
    if "warning" in response:
        warn(response["warning"])
    return DONE if response["deleted"] else REFUSED


def _report_removal(options: Options, group: str, response: Any) -> int:
    sentence = f"{group} deleted" if response["deleted"] else f"group {group} does not exist"
    if queues := response.get("queues"):  # the number of deleted queues
        sentence += f", with {counted(queues, 'queue')}"
        if group == "sqs":
            sentence += "; every SQS queue belongs to this group, so all of them are gone, but their topics and records remain"
    report_result(options, response, sentence)
    if "warning" in response:
        warn(response["warning"])
    if queues and queues > 1:
        warn(f"{group} had queues in {queues:,} topics, and their workers will run the finished jobs again; {ONE_QUEUE_ADVICE}")
    return DONE if response["deleted"] else REFUSED


_PREFIX = argument("prefix", metavar="PREFIX", nargs="?", default="", help="list only names with this prefix")
_LONG = argument("-l", "--long", action="store_true", help="show a table with topics and lag")
_GROUP = argument("group", metavar="GROUP")
_TOPIC = argument("topic", metavar="TOPIC")
_POSITION = argument(
    "place",
    metavar="POSITION",
    type=position_argument,
    help="new position: an offset, earliest, latest, -10 (the last 10 records of each partition), @2h (two hours ago) or "
    "@2026-12-01T08:00Z",
)
_PARTITION = argument("-p", "--partition", metavar="N", type=int, help="move only this partition's offset")
_GROUPS_TO_DELETE = argument("groups", metavar="GROUP", nargs="+")
_ONLY_TOPIC = argument("--topic", metavar="TOPIC", help="delete only the offsets and the queue in this topic")
_YES = argument("-y", "--yes", action="store_true", help="do not ask before deleting a group with queues in several topics")
_FORCE = argument("--force", action="store_true", help="delete even under running workers or members")

ACTIONS = {
    "ls": Action("list consumer groups", _list, [_PREFIX, _LONG]),
    "show": Action("show a group's offsets, lag and members", _show, [_GROUP]),
    "seek": Action("move a group to another position in a topic", _seek, [_GROUP, _TOPIC, _POSITION, _PARTITION, DRY_RUN]),
    "rm": Action("delete groups, with their offsets and queues", _remove, [_GROUPS_TO_DELETE, _ONLY_TOPIC, _YES, _FORCE]),
}
