"""The command registry: each command's name, summary and module.

This module imports nothing from ayder, so that ``ayder --help`` is fast.
"""

from __future__ import annotations

from typing import Final

CLIENT_COMMANDS: Final = {
    "Records": {
        "produce": "send records from the arguments or from standard input",
        "consume": "read a topic's records, oldest first",
        "tail": "show a topic's last 10 records and follow new ones",
        "work": "consume a topic as a work queue, running a program for each record",
        "query": "filter, aggregate and join records",
        "sql": "run a SQL query over topics, with DuckDB on this machine",
        "erase": "permanently erase records and KV keys by key",
    },
    "Topics and other resources": {
        "topic": "list, create, show, change, trim and delete topics",
        "group": "list, show, reset and delete consumer groups",
        "queue": "manage work queues: pause them, cancel jobs, redrive dead letters",
        "tasks": "deploy and run Python tasks; see which fail, and redrive or cancel their jobs",
        "schedule": "create, list, show and delete schedules, which produce records periodically",
        "webhook": "show the status of inbound and outbound webhooks",
        "kv": "read, write, list, lock and watch keys in the KV store",
        "schema": "list, show, register, check and delete schemas",
        "stream": "create, try, show, pause and delete continuous queries",
    },
    "Monitoring and administration": {
        "status": "show each node's role, state, warnings and log size",
        "doctor": "check a node or this machine for problems, and suggest fixes",
        "top": "show live throughput, size and lag of topics and groups",
        "bench": "benchmark producing, consuming, queues and the KV store, or compare two runs",
        "backup": "download a backup",
        "import": "copy topics from the original C implementation of ayder",
        "api": "send any HTTP API request",
    },
    "Local tools": {
        "docs": "read or search the manual",
        "token": "generate a token and print its entry for the configuration file",
        "systemd-unit": "print a systemd unit that runs a node",
        "context": "save and switch between named URLs and tokens",
        "completion": "print a shell completion script",
    },
}
CLIENT_SUMMARIES: Final = {name: summary for commands in CLIENT_COMMANDS.values() for name, summary in commands.items()}
NODE_COMMANDS: Final = {
    "serve": "run a node until it receives SIGTERM or Ctrl-C",
    "cluster": "run a cluster on this machine, for development and testing",
    "check-config": "validate the settings, and print each value with its source",
    "verify": "check a backup or a stopped node's data directory for corruption (read-only)",
    "restore": "create a data directory from a backup, an archive or a surviving node",
}
_PACKAGES: Final = {
    "commands.admin": ("status", "top", "doctor", "backup", "api"),
    "commands.local": ("docs", "token", "context", "completion"),
}
"""The package of each command that is not in ``commands.data``."""
_MODULES: Final = {
    "import": "commands.admin.import_topics",
    "bench": "bench.command",
    "systemd-unit": "commands.local.systemd_unit",
}
"""Modules whose names differ from their commands."""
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
"""Synonyms that other tools use for subcommands, so that ``ayder topic list`` works too."""
_WITHOUT_VALUE: Final = ("-q", "--quiet", "--curl")


def module_of(command: str) -> str:
    """Return the name of the module in ``ayder.cli`` that implements a command."""
    package = next((package for package, commands in _PACKAGES.items() if command in commands), "commands.data")
    return _MODULES.get(command, f"{package}.{command}")


def move_flags_after_command(words: list[str]) -> list[str]:
    """Move leading client flags after the first word: ``-s URL topic ls`` becomes ``topic -s URL ls``.

    Arguments that start with any other flag are returned unchanged.
    """
    at = 0
    while at < len(words) and words[at].partition("=")[0] in CLIENT_FLAGS:
        at += 1 if words[at] in _WITHOUT_VALUE or "=" in words[at] else 2
    if at == 0 or at >= len(words):
        return words
    return [words[at], *words[:at], *words[at + 1 :]]
