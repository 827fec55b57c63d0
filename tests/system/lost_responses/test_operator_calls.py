"""The rows of deletions, purges, seeks and settings, in Python and the CLI. None affects later writes."""

import pytest

from ayder.client import OutcomeUnknown
from tests.support.soak import in_soak
from tests.system.lost_responses.table import RESPONSE_FAULTS, row

BOTH = ("drop-response", "last")
UNKNOWN = 3


def call(cell, caller, function, command):
    """Call ``function(client, name)``, or run ``command`` with ``NAME`` filled in. Return whether the outcome is known."""
    if caller == "cli":
        cell.cli(*command.replace("NAME", cell.name).split(), statuses=(0, UNKNOWN))
        return "may have happened" not in cell.messages
    try:
        if caller == "async":
            cell.in_asyncio(lambda client: function(client, cell.name))
        else:
            function(cell.client, cell.name)
    except OutcomeUnknown:
        return False
    return True


RETRIED = {
    "delete": (lambda client, name: client.topic(name).delete(), "topic rm NAME", []),
    "latest": (lambda client, name: client.group(name).seek(name, "latest"), "group seek NAME NAME latest", []),
    "tail": (lambda client, name: client.group(name).seek(name, -1), "group seek NAME NAME -1", ["1"]),
    "rewind": (lambda client, name: client.group(name).seek(name, "earliest"), "group seek NAME NAME earliest", ["0", "1"]),
    "offset": (lambda client, name: client.group(name).seek(name, 0, partition=0), "group seek NAME NAME 0 -p 0", ["0", "1"]),
    "purge": (None, "queue purge NAME NAME", []),
    "trim": (None, "topic trim NAME --before latest", []),
}
"""The function, the command, and the earlier records that the group still gets."""


def cases(actions, commands_in_ci=()):
    """Pair each action with its callers. A command costs a process for each cell, so most are left to the soak."""
    for action, (function, *_) in actions.items():
        if function is not None:
            yield from [(action, "blocking"), (action, "async")]
        yield (action, "cli") if action in commands_in_ci else in_soak(action, "cli")


@pytest.mark.parametrize(("action", "caller"), list(cases(RETRIED, ["delete", "purge"])))
@row(in_ci=BOTH)
def test_a_retry_succeeds_and_spares_later_records(cell, action, caller):
    function, command, kept = RETRIED[action]
    cell.fill("none", ["0", "1"])
    ensure_written = cell.write_when_lost(lambda: cell.topic.send("later"))
    assert call(cell, caller, function, command)
    ensure_written()
    assert cell.unread() == [*kept, "later"]
    if kept:
        assert len(list(cell.direct.group(cell.name).read(cell.name, default_from="latest"))) == len(kept) + 1


@row()
def test_a_retried_purge_does_not_bring_back_a_later_job(cell):
    def finish_a_job():
        cell.topic.send("later")
        cell.queue.run(lambda job: cell.started.append(job.text), follow=False)

    cell.fill("none")
    ensure_written = cell.write_when_lost(finish_a_job)
    cell.cli("queue", "purge", cell.name, cell.name)
    ensure_written()
    assert cell.started == ["later"]
    assert cell.unread() == []


DELETIONS = {
    "group": (lambda client, name: client.group(name).delete(), "group rm NAME"),
    "group's topic": (lambda client, name: client.group(name).delete_topic(name), "group rm NAME --topic NAME"),
    "queue": (lambda client, name: client.queue(name, name).delete(), "queue rm NAME NAME"),
    "schedule": (lambda client, name: client.schedule(name).delete(), "schedule rm NAME"),
}
LOSSES = ("drop-request", "drop-response")


def create_everything(cell, order):
    cell.fill(order, [order])
    cell.direct.schedule(cell.name).put(cell.name + ".ticks", order, every=86_400)


@pytest.mark.parametrize(("action", "caller"), list(cases(DELETIONS, ["queue"])))
@row(in_ci=LOSSES)
def test_a_deletion_succeeds_if_nothing_else_happens(cell, action, caller):
    create_everything(cell, "key")
    assert call(cell, caller, *DELETIONS[action])
    assert cell.direct.schedule(cell.name).delete() == (action != "schedule")
    assert cell.queue.delete() == (action == "schedule")


@pytest.mark.parametrize(("action", "caller"), list(cases(DELETIONS, ["group"])))
@row(in_ci=BOTH, only="DELETE")
def test_a_deletion_spares_a_successor(cell, action, caller):
    create_everything(cell, "key")
    is_response_lost = cell.fault in RESPONSE_FAULTS
    if is_response_lost:
        cell.write_when_lost(lambda: create_everything(cell, "none"))
    assert call(cell, caller, *DELETIONS[action])
    if not is_response_lost:
        create_everything(cell, "none")
    cell.proxy.deliver()
    assert [cell.direct.schedule(cell.name).delete(), cell.queue.delete()] == [True, True], "deleted again"


@pytest.mark.parametrize("has_later_failure", [False, True])
@row(only="/discard")
def test_a_discard_spares_a_later_dead_letter(cell, has_later_failure):
    def fail(value):
        cell.fill("none", [value], dead_letter=cell.name + ".dead")
        cell.queue.run(lambda job: job.dead_letter(), follow=False)

    fail("old")
    later = ["later"] if has_later_failure and cell.fault in RESPONSE_FAULTS else []
    if later:
        cell.write_when_lost(lambda: fail("later"))
    assert call(cell, "cli", None, "queue discard NAME NAME --all")
    assert [job.preview for job in cell.queue.list_jobs("dead")] == later


@pytest.mark.parametrize("caller", ["blocking", "async", "cli"])
@row(in_ci=LOSSES)
def test_an_erasure_spares_later_records(cell, caller):
    cell.fill(values=["private"])
    is_response_lost = cell.fault in RESPONSE_FAULTS
    ensure_written = cell.write_when_lost(lambda: cell.topic.send("later", key="k") if is_response_lost else None)
    assert call(cell, caller, lambda client, name: client.erase("k", name), "erase k -t NAME")
    ensure_written()
    assert cell.stored() == (["", "later"] if is_response_lost else [""])


@row(in_ci=BOTH)
def test_later_changes_stay(cell):
    cell.fill("none")
    queue = cell.client.queue(cell.name, cell.name)
    group = cell.client.group(cell.name)
    queue.pause()
    group.seek(cell.name, "earliest")
    queue.resume()
    group.commit(*cell.topic.read())
    assert cell.unread() == [], "undone"
    assert not cell.queue.info()["paused"], "undone"
