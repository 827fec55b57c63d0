"""The examples in the references of the clients print what the pages show.

The blocks of a page in one language form one program, which runs against a new node. A Python block that starts with a file's
name is added to that file first. A ``sh`` block has only ``ayder`` commands, which the Python program runs in its own process.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from ayder.client.testing import running_node
from tests.support.examples import text_fits
from tests.support.waiting import HANG_S
from tests.system.docs.pages import PACKAGE, ROOT, examples, text_of
from tests.system.javascript.programs import installed

pytestmark = pytest.mark.slow

END = "--- end of the block\n"
FILE_NAME = re.compile(r"# ([\w/]+\.py)\n")
WORKER = re.compile(r"while `ayder (tasks worker \S+)` runs")
RUN_COMMAND = """
def run_command(arguments):
    import contextlib, logging, sys
    from ayder.cli.main import main

    with contextlib.redirect_stderr(sys.stdout):
        assert main(arguments) == 0
    logging.root.handlers.clear()  # a command's logging would end with its process
"""


@pytest.fixture
def environment():
    with running_node() as node:
        yield os.environ | {"AYDER_URL": node.url, "AYDER_TOKEN": node.token}


def save_files(text, directory):
    """Write the blocks that name a file, and return the others."""
    others = []
    for example in examples(text):
        if named := FILE_NAME.match(example.code):
            path = directory / named[1]
            path.parent.mkdir(exist_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(example.code)
        else:
            others.append(example)
    return others


def as_python(example):
    if example.language == "python":
        return example.code
    commands = [shlex.split(line) for line in example.code.splitlines()]
    assert {command[0] for command in commands} == {"ayder"}
    return "".join(f"run_command({command[1:]})\n" for command in commands)


def check_output(command, blocks, directory, environment):
    """Run a program that prints ``END`` after each block."""
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stdout + done.stderr
    printed = done.stdout.split(END)[:-1]
    assert blocks
    assert {block.line: got for block, got in zip(blocks, printed, strict=True) if not text_fits(block.shown, got)} == {}


def check_python(blocks, directory, environment, setup=""):
    program = RUN_COMMAND + setup + "".join(f"{as_python(block)}print({END!r}, end='')\n" for block in blocks)
    program = program.replace("http://127.0.0.1:1109", environment["AYDER_URL"])
    check_output([sys.executable, "-c", program], blocks, directory, environment)


@contextmanager
def running_worker(text, directory, environment):
    """Run the worker that a page asks its reader to start, if any."""
    if not (named := WORKER.search(text)):
        yield
        return
    command = [sys.executable, "-m", "ayder", *named[1].split(), "--threads"]  # threads start faster than child processes
    with subprocess.Popen(command, cwd=directory, env=environment) as worker:
        try:
            yield
        finally:
            worker.kill()


@pytest.mark.parametrize("page", ["python-client", "handler-output", "tasks", "workflows", "sql-rules"])
def test_the_python_examples_and_commands(page, environment, tmp_path):
    text = text_of(f"reference/{page}.md")
    blocks = save_files(text, tmp_path)
    with running_worker(text, tmp_path, environment):
        check_python(blocks, tmp_path, environment)


def test_the_django_examples_with_the_backport(environment, tmp_path):
    text = text_of("reference/django-tasks.md").replace("from django.tasks ", "from django_tasks ")
    blocks = save_files(text, tmp_path)
    check_python(blocks, tmp_path, environment | {"DJANGO_SETTINGS_MODULE": "settings"}, "import django; django.setup()\n")


@pytest.mark.parametrize("page", ["javascript-client", "handler-output", "subscribe-js"])
def test_the_javascript_examples(page, environment, tmp_path):
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules" / "ayder").symlink_to(ROOT)
    shutil.copy(PACKAGE / "javascript" / "subscribe.js", tmp_path / "subscribe.mjs")

    # The first block has the imports and the client. Each other one gets a scope of its own, and the last may print later.
    first, *others = blocks = list(examples(text_of(f"reference/{page}.md"), ["js"]))
    end = f"process.stdout.write({END!r})"
    program = f"{end};\n".join([first.code, *(f"{{\n{block.code}}}\n" for block in others)])
    program += f"process.once('beforeExit', () => {end});"
    check_output([installed("node"), "--input-type=module", "--eval", program], blocks, tmp_path, environment)
