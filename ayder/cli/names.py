"""The names of all commands: what each does in a few words, and in which module it is.

Owns: that table, and which flags may stand before a command. Must not know: what commands do. It imports nothing, so that
``ayder --help`` is quick.
"""

from __future__ import annotations

from typing import Final

__all__ = ["CLIENT_COMMANDS", "CLIENT_FLAGS", "NODE_COMMANDS", "SYNONYMS", "flags_behind_the_command", "module_of"]

CLIENT_COMMANDS: Final = {
    "Records": {
        "produce": "send records: arguments, else lines of standard input",
        "consume": "read the records of a topic, from the first to the last",
        "tail": "show the last 10 records of a topic, then new ones",
        "work": "run a program for each record, shared with other workers",
        "query": "filter, group and sum up the records of a topic",
    },
    "Names": {
        "topic": "list, create, show, change, trim and delete topics",
        "group": "list, show, move and delete consumer groups",
        "queue": "show and set how workers share a topic, try dead letters again",
        "kv": "read, write, list, lock and watch keys",
        "erase": "erase what is stored about somebody, and wait until it is gone",
        "schema": "list, show, register, check and delete schemas",
        "stream": "create, try, show, pause and delete continuous queries",
    },
    "The node": {
        "status": "show nodes, leader, warnings and disk",
        "doctor": "look for what an operator should mend, at a node or its machine",
        "top": "show topics and groups live: records a second, size, lag",
        "bench": "measure produce, consume, queues and keys; compare two runs",
        "backup": "download a backup",
        "import": "move topics out of the C program of the same name",
        "api": "make any call of the HTTP API",
    },
    "This program": {
        "docs": "show a page of the manual, or list all",
        "token": "make a token, and print its table for the settings",
        "systemd-unit": "print a systemd unit that runs a node",
        "context": "keep addresses and tokens under names",
        "completion": "print the completion script of a shell",
    },
}
NODE_COMMANDS: Final = {
    "serve": "run a node until it is told to stop (SIGTERM, Ctrl-C)",
    "cluster": "run a cluster on this machine, for trying things out",
    "check-config": "print every setting and where it comes from; start nothing",
    "verify": "check every byte of a backup or of a stopped node's data directory; change nothing",
    "restore": "make a new data directory from a backup, an archive or a surviving node",
}
_MODULES: Final = {"import": "import_topics", "api": "api_call", "bench": "bench.command", "systemd-unit": "systemd_unit"}
"""Where the module has another name than the command."""
CLIENT_FLAGS: Final = ("-s", "--server", "--context", "--token-file", "-o", "--output", "--timeout", "-q", "--quiet", "--curl")
SYNONYMS: Final = {
    "list": ("ls",),
    "create": ("new", "put"),
    "add": ("new", "put"),
    "get": ("show",),
    "describe": ("show",),
    "set": ("put",),
    "update": ("set", "put"),
    "delete": ("rm",),
    "remove": ("rm",),
    "reset": ("seek",),
    "retry": ("redrive",),
}
"""What other programs call the actions of a command, as ``ayder topic list``."""
_WITHOUT_VALUE: Final = ("-q", "--quiet", "--curl")


def module_of(command: str) -> str:
    """The module of ``ayder.cli`` with a command."""
    return _MODULES.get(command, command)


def flags_behind_the_command(words: list[str]) -> list[str]:
    """``-s URL topic ls`` as ``topic -s URL ls``. Words that begin with another flag stay as they are."""
    at = 0
    while at < len(words) and words[at].partition("=")[0] in CLIENT_FLAGS:
        at += 1 if words[at] in _WITHOUT_VALUE or "=" in words[at] else 2
    if at == 0 or at >= len(words):
        return words
    return [words[at], *words[:at], *words[at + 1 :]]
