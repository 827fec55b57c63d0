"""Every option of a consumer is in Python, in JavaScript and its types, and on the command line, or the table says why not.

A new option of either client fails a test until ``OPTIONS`` has its row, and then one for each place that lacks it.
"""

import inspect
import re
from typing import NamedTuple

import pytest

from ayder.cli.runner import flags_of
from ayder.client import Group
from tests.support.releases import ROOT


class Lacks(NamedTuple):
    reason: str


class Option(NamedTuple):
    """The names of one option. ``command_line`` is a command followed by a flag."""

    python: str | Lacks
    javascript: str | Lacks
    command_line: str | Lacks


NO_CALLBACKS = Lacks("it runs no code of the user's in its own process")
COMMITS_BY_ITSELF = Lacks("the commands choose when to commit")
NO_BATCHES = Lacks("a program gets one record")
USES_A_SIGNAL = Lacks("the program decides when to abort `signal`")
USES_READ = Lacks("a consumer reads all of its group's partitions from their commits; `read` has this")
NO_GROUP_FILTER = Lacks("a group's read takes no filter")

OPTIONS = [
    Option("share", "share", "work --share"),
    Option("share", "share", "consume --share"),
    Option("handler_timeout", "handlerTimeoutMs", "work --job-timeout"),
    Option("on_rebalance", "onRebalance", NO_CALLBACKS),
    Option("dead_letter", "deadLetter", "work --dead-letter"),
    Option("max_attempts", "maxAttempts", "work --attempts"),
    Option("backoff", "backoffMs", "work --backoff"),
    Option("commit_interval", "commitIntervalMs", COMMITS_BY_ITSELF),
    Option("default_from", "start", "work --default-from"),
    Option("default_from", "start", "consume --default-from"),
    Option("skip_erased", "skipErased", Lacks("with a group, the commands always skip them")),
    Option("page_size", "pageSize", "consume --page-size"),
    Option("size", "size", NO_BATCHES),
    Option("max_wait", "maxWaitMs", NO_BATCHES),
    Option("grace", Lacks("a stop waits for the running call"), "work --grace"),
    Option("signals", "signal", Lacks("the commands always handle signals")),
    Option("follow", USES_A_SIGNAL, "consume --follow"),
    Option("limit", USES_A_SIGNAL, "consume --count"),
    Option("idle_timeout", USES_A_SIGNAL, "consume --idle-timeout"),
    Option("start", USES_READ, "consume --from"),
    Option("partition", USES_READ, "consume --partition"),
    Option(NO_GROUP_FILTER, "key", NO_GROUP_FILTER),
    Option(NO_GROUP_FILTER, "keyPrefix", NO_GROUP_FILTER),
    Option(NO_GROUP_FILTER, "header", NO_GROUP_FILTER),
]


def names_in(client):
    return {name for option in OPTIONS if not isinstance(name := getattr(option, client), Lacks)}


def keywords_of(method):
    parameters = inspect.signature(method).parameters.values()
    return {parameter.name for parameter in parameters if parameter.kind is inspect.Parameter.KEYWORD_ONLY}


def source_between(path, start, end):
    text = (ROOT / path).read_text(encoding="utf-8")
    assert text.count(start) == 1, f"cannot find the options of consumers in {path}"
    return text.partition(start)[2].partition(end)[0]


def test_python_has_the_options_of_the_table():
    assert keywords_of(Group.consume_batches) == names_in("python")
    assert keywords_of(Group.consume) == names_in("python") - {"size", "max_wait"}


def test_javascript_takes_the_options_of_the_table():
    source = source_between("ayder/http/javascript/client/client.js", "async consumeBatches(", "rejectUnknown(unknown)")
    patterns = re.findall(r"(?:const |handle, )\{ (.*, \.\.\.\w+) \} =", source)
    assert {name for pattern in patterns for name in re.findall(r"(?:^|, )(\w+)", pattern)} == names_in("javascript")


def test_javascript_declares_the_options_of_the_table():
    path = "ayder/http/javascript/ayder.d.ts"
    source = "".join(source_between(path, f"interface {name}", "\n}") for name in ("ConsumeOptions", "BatchOptions"))
    assert set(re.findall(r"^  (\w+)\?:", source, re.MULTILINE)) == names_in("javascript")


def test_the_javascript_reference_lists_the_options_of_the_table():
    rows = source_between("docs/reference/javascript-client.md", "| `consume(", "| `work(")
    assert set(re.findall(r"`(\w+)`", rows)) == names_in("javascript") - {"signal"}


@pytest.mark.parametrize(
    ("python", "javascript"),
    [
        ({"share": None}, "share = true"),
        ({"commit_interval": 1.0}, "commitIntervalMs = 1000"),
        ({"page_size": 2000}, "pageSize = PAGE_RECORDS"),
        ({"skip_erased": True}, "skipErased = true"),
        ({"default_from": "earliest"}, 'start = "earliest"'),
    ],
)
def test_the_clients_have_the_same_defaults(python, javascript):
    for method in (Group.consume, Group.consume_batches):
        assert {name: inspect.signature(method).parameters[name].default for name in python} == python
    assert javascript in source_between("ayder/http/javascript/client/client.js", "async #consume(", "rejectUnknown(unknown)")


@pytest.mark.parametrize("usage", sorted(names_in("command_line")))
def test_the_command_line_has_the_flag(usage):
    command, flag = usage.split()
    assert flag in flags_of(command)
