"""Run the manual's examples, and compare their output with what the page shows."""

from __future__ import annotations

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile

from tests.support.waiting import HANG_S
from tests.system.docs.pages import QUICK_START, Example, examples, text_of

API = next(examples(text_of(QUICK_START)))
"""The block that defines the shell function ``api``."""
ANYTHING = "…"
VARYING = re.compile(r"batch_id|last_synced_batch_id|term|\w*index|timestamp_ms|\w+_us|sealed_bytes\w*")
"""Fields whose numeric values vary between runs."""
_FILE_NAME = re.compile(r"# (\w+\.py)\n")
"""The first line of a Python block that the reader adds to a file, instead of running it."""
_WRAPPERS = f"""
ayder() {{ "{sys.executable}" -m ayder "$@"; }}
python() {{ "{sys.executable}" "$@"; }}
curl() {{ command curl --dump-header "$(mktemp "$RESPONSES/XXXXXX")" "$@"; }}
"""
"""Shell functions that run this checkout's programs, and save the status of every response that curl gets."""


def script_variables() -> dict[str, str]:
    """Return the variables that make a script in ``examples/`` use this interpreter, even if its path has a space."""
    directory, name = os.path.split(sys.executable)
    return {"AYDER": f"{name} -m ayder", "PATH": f"{directory}:{os.environ['PATH']}"}


def run(example: Example, url: str, directory: pathlib.Path) -> str:
    """Run a block, and return what a reader would see: its standard output and standard error.

    It must exit with status 0. Every error response that curl gets must be on the page, even if the block redirects it.
    """
    code = example.code.replace("http://127.0.0.1:1109", url)
    if example.language == "python" and (named := _FILE_NAME.match(code)):
        with (directory / named[1]).open("a", encoding="utf-8") as file:
            file.write(code)
        return ""
    if example.language == "python":
        script = directory / "example.py"  # a file, so that a worker's child processes can import it
        script.write_text(code, encoding="utf-8")
        command = [sys.executable, str(script)]
    else:
        command = ["sh", "-eu", "-c", _WRAPPERS + API.code.replace("http://127.0.0.1:1109", url) + code]

    with tempfile.TemporaryDirectory() as responses:
        env = {**os.environ, "AYDER_URL": url, "HOME": str(directory), "RESPONSES": responses}
        done = subprocess.run(
            command,
            cwd=directory,
            env=env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=HANG_S,
            check=False,
        )
        heads = "".join(path.read_text() for path in pathlib.Path(responses).iterdir())

    assert done.returncode == 0, f"{code}exited with {done.returncode}: {done.stdout}"
    errors = re.findall(r"^HTTP/\S+ ([45]\d\d)", heads, re.MULTILINE)
    assert len(errors) == example.shown.count('"ok":false'), f"{code}got the error statuses {errors}: {done.stdout}"
    return done.stdout


def output_fits(example: Example, got: str) -> bool:
    """Return whether a block's output is the one shown. A block that is shown without output must print nothing."""
    if example.shown_as != "json":
        return text_fits(example.shown, got)
    try:
        responses = documents(got)
    except json.JSONDecodeError:
        return False
    return fits(documents(example.shown), responses)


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
    """Return whether a text matches the one shown. ``…`` stands for part of a line, or by itself for whole lines."""
    patterns = [
        "(?s:.+?)" if line == ANYTHING else ".+?".join(re.escape(part) for part in line.split(ANYTHING))
        for line in shown.strip("\n").split("\n")
    ]
    return re.fullmatch("\n".join(patterns), got.strip("\n")) is not None
