"""Every field of ``QueueBody`` can be set from Python, JavaScript, the command line and the console.

A new field fails one case for each client, until that client has it and ``SETTINGS`` has its row.
"""

import re
from typing import NamedTuple

import pytest

from ayder.cli.main import main
from ayder.http.handlers.queues.settings import QueueBody, QueueChanges
from tests.support.releases import ROOT


class Setting(NamedTuple):
    """A value that is not the default, as the node reports it, and the way to set it in each client."""

    value: object
    python: dict
    command_line: str
    javascript: str


SETTINGS = {
    "order": Setting("key", {"order": "key"}, "--order key", "order"),
    "max_attempts": Setting(7, {"max_attempts": 7, "dead_letter": "dead"}, "--attempts 7 --dead-letter dead", "maxAttempts"),
    "dead_letter": Setting("dead", {"dead_letter": "dead"}, "--dead-letter dead", "deadLetter"),
    "backoff_ms": Setting([2000, 3000], {"backoff": [2, 3]}, "--backoff 2s,3s", "backoffMs"),
}
each_field = pytest.mark.parametrize("field", QueueBody.__struct_fields__)


def setting_of(field, client):
    assert field in SETTINGS, f"add {field} to {client}, and give it a row in SETTINGS"
    return SETTINGS[field]


def stored(ayder, topic, field):
    return ayder.queue(topic, "g").info()[field]


def source_between(path, start, end):
    text = (ROOT / "ayder" / path).read_text(encoding="utf-8")
    assert text.count(start) == 1, f"cannot find the queue settings in {path}"
    return text.partition(start)[2].partition(end)[0]


def test_patch_has_the_fields_of_put():
    assert QueueChanges.__struct_fields__ == QueueBody.__struct_fields__


@each_field
@pytest.mark.parametrize("method", ["configure", "update"])
def test_the_python_client_sets_it(ayder, method, field):
    setting = setting_of(field, f"Queue.{method} in client/queues.py")
    topic = f"{method}-{field}"
    ayder.topic(topic).create(partitions=1)
    getattr(ayder.queue(topic, "g"), method)(**setting.python)
    assert stored(ayder, topic, field) == setting.value


@each_field
@pytest.mark.parametrize("action", ["set", "update"])
def test_the_command_line_sets_it(ayder, ayder_node, tmp_path, monkeypatch, action, field):
    setting = setting_of(field, f"`ayder queue {action}` in cli/commands/data/queue.py")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    topic = f"cli-{action}-{field}"
    ayder.topic(topic).create(partitions=1)
    assert main(["queue", action, topic, "g", *setting.command_line.split(), "-s", ayder_node.url]) == 0
    assert stored(ayder, topic, field) == setting.value


@each_field
def test_the_javascript_client_declares_and_sends_it(field):
    option = setting_of(field, "work() in javascript/client/client.js").javascript
    sent = source_between("javascript/client/client.js", "const settings = {", "};").split(",")
    assert (field if option == field else f"{field}: {option}") in [entry.strip() for entry in sent]
    assert f"  {option}?: " in source_between("javascript/ayder.d.ts", "interface WorkOptions", "\n}")


@each_field
def test_the_console_saves_it(field):
    saved = source_between("console/queues/queue_settings.js", "function settingsForm(", "\n  };")
    assert field in re.findall(r"^    (\w+):", saved, re.MULTILINE), f"add {field} to console/queues/queue_settings.js"
