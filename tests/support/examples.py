"""Run the manual's examples, and compare their output with what the page shows."""

from __future__ import annotations

import json
import os
import pathlib
import re
import subprocess
import sys

from tests.system.docs.pages import FIRST, SUBJECTS, Example, examples, text_of

GUIDE = "getting-started/quickstart.md"
PAGES = {name: list(examples(text_of(name))) for name in (FIRST, GUIDE, *SUBJECTS)}
PRELUDES = {name: PAGES[name].pop(0) for name in (FIRST, GUIDE)}
"""Shell code to run before each block. Endpoint pages use the prelude of the HTTP API overview."""
ANYTHING = "…"
VARYING = re.compile(r"batch_id|last_synced_batch_id|term|\w*index|timestamp_ms|\w+_us|sealed_bytes\w*")
"""Fields whose numeric values vary between runs."""


def run(example: Example, prelude: Example, url: str, directory: pathlib.Path) -> str:
    """Run a block and return its output. It must exit with status 0 and write nothing to standard error."""
    if example.language == "python":
        script = directory / "example.py"  # a file, so that a worker's child processes can import it
        script.write_text(example.code, encoding="utf-8")
        command = [sys.executable, str(script)]
    else:
        first = prelude.code.replace("http://127.0.0.1:1109", url)
        assert url in first
        command = ["sh", "-eu", "-c", first + example.code.replace("http://127.0.0.1:1109", url)]
    env = {**os.environ, "AYDER_URL": url} if example.language == "python" else None
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done
    return done.stdout


def documents(text: str) -> list[object]:
    """Parse a text that holds several JSON documents."""
    decoder, found, text = json.JSONDecoder(), list[object](), text.strip()
    while text:
        document, end = decoder.raw_decode(text)
        found.append(document)
        text = text[end:].lstrip()
    return found


def fits(shown: object, got: object, name: str = "") -> bool:
    """Return whether a response matches the one shown. The wording of ``message`` is not compared."""
    if shown == ANYTHING:
        return True
    if isinstance(shown, dict) and isinstance(got, dict):
        return shown.keys() == got.keys() and all(fits(shown[key], got[key], key) for key in shown)
    if isinstance(shown, list) and isinstance(got, list):
        if shown and shown[-1] == ANYTHING:
            shown, got = shown[:-1], got[: len(shown) - 1]
        return len(shown) == len(got) and all(map(fits, shown, got))
    if name == "message" and isinstance(shown, str):
        return isinstance(got, str)
    if VARYING.fullmatch(name):
        return type(shown) is type(got) is int
    return type(shown) is type(got) and shown == got


def text_fits(shown: str, got: str) -> bool:
    pattern = ".+?".join(re.escape(part) for part in shown.strip("\n").split(ANYTHING))
    return re.fullmatch(pattern, got.strip("\n")) is not None
