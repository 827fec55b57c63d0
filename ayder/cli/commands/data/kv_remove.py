"""``ayder kv rm``: delete keys, also from a full store.

An idempotency key takes more space than a small key frees. Several keys are therefore deleted in transactions, which need only
one each. If the cluster has no space even for that, the transaction's keys are deleted one by one.
"""

from __future__ import annotations

import argparse
import os
import secrets
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

from ayder.cli.exit_codes import DONE, REFUSED, UNKNOWN, CommandExit, UsageError
from ayder.cli.output.progress import counted, say
from ayder.cli.parsing.keys import key_path, key_text, split_key
from ayder.cli.remote.deletions import delete_each
from ayder.cli.remote.listing import paginate, print_json
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, path_of
from ayder.cli.runner import Options
from ayder.client import AyderError, OutcomeUnknown, Reply
from ayder.client.kv_entries import delete_key
from ayder.client.records import as_bytes
from ayder.client.requests import retry_policy

_KEYS_PER_TRANSACTION: Final = 100
_ONE_BY_ONE_CODES: Final = ("kv_full", "storage_full", "payload_too_large")
"""The errors of a transaction that single deletions may not get."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("keys", metavar="NAMESPACE/KEY", nargs="+", help="namespace and key, such as app/theme")
    parser.add_argument("--cas", metavar="VERSION", type=int, help="delete only if the key has this version")
    parser.add_argument(
        "--prefix",
        action="store_true",
        help="take each name as NAMESPACE[/PREFIX], and delete all keys that `kv ls` lists for it",
    )


def run(options: Options) -> int:
    node = Node(options)
    if len(options.keys) == 1 and not options.prefix:
        (key,) = options.keys
        return _report(options, key, _delete(options, node, key))
    if options.cas is not None or options.curl:
        raise UsageError("--cas and --curl take one key")
    check_name = split_key if options.prefix else key_path
    for name in options.keys:
        check_name(name)
    keys = _listed_keys(node, options.keys) if options.prefix else iter(dict.fromkeys(options.keys))
    return _delete_all(options, node, keys)


def _listed_keys(node: Node, prefixes: list[str]) -> Iterator[str]:
    for namespace, prefix in map(split_key, prefixes):
        for item in paginate(node, path_of("kv", namespace), "items", prefix=os.fsencode(prefix) or None):
            yield key_text(namespace, item)


def _delete_all(options: Options, node: Node, keys: Iterator[str]) -> int:
    deleted = 0
    codes = {DONE}

    def report(key: str, response: Any) -> int:
        nonlocal deleted
        deleted += response["deleted"]
        return _report(options, key, {"ok": True, "key": key, "deleted": response["deleted"]})

    try:
        while batch := list(dict.fromkeys(islice(keys, _KEYS_PER_TRANSACTION))):  # prefixes may overlap
            results = _delete_together(node, batch)
            if results is None:
                codes.add(delete_each(options, node, batch, partial(_delete, options, node), report))
            else:
                codes.update(map(report, batch, results))
    finally:
        if options.output != "json" and not options.quiet:
            say(f"{counted(deleted, 'key')} deleted")
    return max(codes)


def _delete_together(node: Node, keys: list[str]) -> Any:
    """Delete keys in one transaction and return its results, or ``None`` if they must be deleted one by one."""
    operations = [
        {"delete": {"namespace": namespace, "key_b64": b64encode(os.fsencode(key)).decode()}}
        for namespace, key in map(split_key, keys)
    ]
    call = _call_with_key("POST", "/broker/transaction", body=as_bytes({"operations": operations}))
    lost_responses: list[None] = []
    call.on_unknown = partial(lost_responses.append, None)
    try:
        return node.run(lambda policy: policy.execute(call))["results"]
    except AyderError as error:
        if isinstance(error, OutcomeUnknown) or lost_responses:
            raise CommandExit(UNKNOWN, f"the keys from {keys[0]} to {keys[-1]} may have been deleted: {error.message}") from error
        if error.code not in _ONE_BY_ONE_CODES:
            raise
    return None


def _delete(options: Options, node: Node, key: str) -> Any:
    if options.curl:
        node.ask(Call("DELETE", key_path(key), {"cas": options.cas}))  # prints the request and ends the command
    call = _call_with_key("DELETE", key_path(key), parameters={"cas": options.cas})
    return node.run(lambda policy: delete_key(policy, call, if_gone={"ok": True, "deleted": True}))


def _call_with_key(method: str, path: str, **fields: Any) -> retry_policy.Call[Any]:
    return retry_policy.Call(method, path, Reply.json, headers={"idempotency-key": secrets.token_hex(12)}, **fields)


def _report(options: Options, key: str, response: Any) -> int:
    if options.output == "json":
        print_json([response])
    if response["deleted"] or options.prefix:  # a listed key may have expired since
        return DONE
    say(f"key {key} does not exist")
    return REFUSED
