"""Runs the examples of a page in docs/operations/ on the fake machines, and compares their output with what the page shows.

The output includes standard error. The examples follow each other faster than a reader types, and any process may pause, so an
example that only reports the nodes' state is repeated until it matches.
"""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Collection

import pytest

from tests.support.examples import documents, fits, text_fits
from tests.support.waiting import HANG_S
from tests.system.docs.machines import Machines
from tests.system.docs.pages import Example, examples, text_of

POLLED = re.compile(r"\A(ayder (status|doctor|api GET)\b|ayder context set here)|(?m: --timeout 1s .*\n\Z)")
"""An example that may see an election or replication lag, or time out, and that is safe to repeat."""

IN_THE_LIFE_TEST = {
    "archive": ("Setup", "Monitoring", "Restore", "Restore a cluster"),
    "credential-rotation": ("Tokens", "HTTPS certificate", "Peer certificates", "Certificate authority"),
    "deployment": ("Under hypercorn",),
    "lost-disk": ("Replacing a lost or damaged disk", "Empty a member whose disk is full"),
    "membership": (
        "Replace a member",
        "List the members in the settings",
        "Grow to five members",
        "Shrink to three members",
        "Change a member's address",
        "A learner cannot be promoted",
    ),
    "restore": ("Restore from a backup",),
    "rolling-restart": ("Rolling restart",),
    "three-machines": tuple(re.findall(r"(?m)^## (\d\. .*)", text_of("operations/three-machines.md"))),
    "upgrade": ("Upgrading", "Raising the feature level"),
}
"""The sections that ``test_cluster_life.py`` follows, by page. ``test_operations.py`` runs the others on new clusters."""


def examples_by_section(page: str) -> list[tuple[str, Example]]:
    """Return each example of a page, with the nearest heading above it."""
    text = text_of(f"operations/{page}.md")
    headings = [(text.count("\n", 0, found.start()) + 1, found[1]) for found in re.finditer(r"(?m)^#+ ([A-Z\d].*)$", text)]
    return [([title for line, title in headings if line < block.line][-1], block) for block in examples(text)]


def examples_in(page: str, sections: Collection[str]) -> list[Example]:
    return [block for section, block in examples_by_section(page) if section in sections]


def in_line(text: str) -> str:
    """Normalise what varies between runs: the findings about the machine, rates, replication lag and column widths."""
    text = re.sub(r"(?m)^(ok|warning) +(clock|limits|resources|growth) .*\n", "", text)
    text = re.sub(r"(?m)^warning( +space .* are free)\. Fix: .*", r"ok\1", text)
    text = re.sub(r"(?m)^the feature level is .*\n", "", text)  # until the cluster has been upgraded
    text = re.sub(r"(?m)^history .*; the archive also has .*\n", "", text)  # after an earlier restore
    text = re.sub(r" · .*", "", text)  # the size and rate that a slow command adds to its summary
    text = re.sub(r"(?m)(^node-\d .*\n)+", lambda rows: "".join(sorted(rows[0].splitlines(keepends=True))), text)
    return re.sub(r"(?<= ready )\d+", "0", re.sub(" +", " ", text))


def _without_retries(block: Example, output: str) -> str:
    """Remove the errors that a loop printed before it succeeded."""
    if "until " not in block.code:
        return output
    kept = [line.partition("…")[0] for line in block.shown.splitlines() if line.startswith("ayder: ")]
    lines = output.splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith(("ayder: ", "curl: ")) or line.startswith(tuple(kept)))


def _in_line_json(document: object) -> object:
    """Normalise a response of ``/ha/nodes``: the order of a recast page's nodes, and the field that an archive adds."""
    if not isinstance(document, dict) or "nodes" not in document:
        return document
    document.pop("archive_keeps_versions", None)
    members = [node for node in document["nodes"] if node["role"] != "none"]  # 0.15.0 also lists removed nodes
    return document | {"nodes": sorted(members, key=lambda node: node["node_id"])}


def is_as_shown(machines: Machines, block: Example, done: subprocess.CompletedProcess[str]) -> bool:
    if done.returncode != 0:
        return False
    shown = machines.real(block.shown)
    output = _without_retries(block, done.stdout)
    if block.shown_as == "json":
        return fits(*([_in_line_json(one) for one in documents(text)] for text in (shown, output)))
    return not block.shown_as or text_fits(in_line(shown), in_line(output))


def check_example(machines: Machines, block: Example, exports: str = "") -> str:
    """Run an example after the ``exports`` of the earlier ones, and return those with its own."""
    deadline = time.monotonic() + HANG_S
    while True:
        done = machines.run(exports + block.code, as_terminal=True, timeout_s=3 * HANG_S)  # it may wait for three nodes
        if "the clock was set" in done.stdout:
            pytest.skip("somebody set the clock of this machine, and the nodes warn of it")
        if is_as_shown(machines, block, done):
            return exports + "".join(re.findall(r"(?m)^export .*\n", block.code))
        may_poll = POLLED.search(block.code) and time.monotonic() < deadline
        assert may_poll, f"line {block.line}:\n{block.code}exited with {done.returncode}, and printed\n{done.stdout}"
        time.sleep(0.2)
