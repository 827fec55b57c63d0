"""Build the release packages, install them with pip outside the checkout, and use them there."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.contained_failures import watch_log
from tests.support.waiting import HANG_S
from tests.system.chaos.seeded import run_seeded
from tests.system.cluster.cells import CELLS
from tests.system.cluster.chaos import run_cell
from tests.system.cluster.local import Cluster

ROOT = Path(__file__).parents[2]
LIMIT_S = 600
"""A package index may be slow."""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("installed")]

PROGRAM = """
import pathlib, sys
import ayder
from ayder.client import Client

assert pathlib.Path(ayder.__file__).is_relative_to(sys.prefix), ayder.__file__
with Client() as client:
    topic = client.topic("greetings")
    topic.send("from the client", partition=0)
    print([record.value.decode() for record in topic.read()])
"""

APPLICATION_TEST = """
import asyncio
from ayder.client import AsyncClient

pytest_plugins = ["ayder.client.testing"]

def test_a_job(ayder, ayder_node):
    async def send():
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            await client.topic("jobs").send({"id": 1})

    asyncio.run(send())
    done = []
    ayder.queue("jobs", "workers").run(lambda job: done.append(job.json()), follow=False)
    assert done == [{"id": 1}]
"""


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    """Run a command and return its output. It sees neither the checkout nor our environment, except pip's settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("AYDER_", "PYTHON", "VIRTUAL_ENV"))}
    done = subprocess.run(command, cwd=cwd, env=kept | environment, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the wheel and the sdist, as ``make dist`` builds them."""
    folder = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-t", "wheel", "-d", folder, cwd=ROOT, AYDER_NO_EXTENSIONS="1")
    return folder


def names_in(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return set(archive.namelist())


def test_the_sdist_builds_the_same_wheel(packages: Path, tmp_path: Path) -> None:
    (wheel,), (sources,) = packages.glob("*.whl"), packages.glob("*.tar.gz")
    run("tar", "-xf", sources, cwd=tmp_path)
    (folder,) = tmp_path.iterdir()
    assert (folder / "tests" / "system" / Path(__file__).name).is_file()
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=folder, AYDER_NO_EXTENSIONS="1")
    names = names_in(wheel)
    assert names == names_in(tmp_path / wheel.name)
    assert {
        "ayder/console/index.html",
        "ayder/manual/docs/guides/kv-store.md",
        "ayder/manual/examples/01-produce.sh",
    } <= names


@pytest.fixture(scope="module")
def installed(packages: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A virtual environment outside the checkout, with the wheel and its pinned dependencies."""
    folder = tmp_path_factory.mktemp("elsewhere")
    pins = re.findall(r"^(\S+==.*?) *\\?$", (ROOT / "constraints" / "runtime.txt").read_text(), re.MULTILINE)
    (folder / "pins.txt").write_text("\n".join(pins))
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv", cwd=folder)
    programs = folder / "venv" / "bin"
    pip = (sys.executable, "-m", "pip", "--python", programs / "python")
    run(*pip, "install", "--quiet", "--no-compile", "-c", "pins.txt", *packages.glob("*.whl"), cwd=folder)
    return programs


@pytest.fixture
def node(installed: Path, tmp_path: Path) -> Iterator[str]:
    """The URL of a node that runs from that environment."""
    command = [installed / "ayder", "serve", "--bind", "127.0.0.1:0", "--data", tmp_path / "data", "--stop-with-stdin"]
    watch_log(tmp_path / "log")
    with (
        (tmp_path / "log").open("wb") as log,
        subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        assert process.stdout is not None and process.stdin is not None
        yield process.stdout.readline().split()[-1]
        process.stdin.close()
        assert process.wait(HANG_S) == 0


@pytest.fixture(scope="module")
def client_only(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A virtual environment with only the client's wheel, pytest, and a release of protobuf that the server cannot use."""
    folder = tmp_path_factory.mktemp("client")
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=ROOT / "release" / "client")
    (wheel,) = folder.glob("ayder_client-*.whl")
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv", cwd=folder)
    programs = folder / "venv" / "bin"
    pip = (sys.executable, "-m", "pip", "--python", programs / "python")
    run(*pip, "install", "--quiet", "--no-compile", wheel, "pytest", "protobuf<6", cwd=folder)
    return programs


def test_the_client_requires_the_same_versions_as_the_server() -> None:
    server = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    client = tomllib.loads((ROOT / "release" / "client" / "pyproject.toml").read_text())["project"]
    assert set(client["dependencies"]) < set(server["dependencies"])
    assert client["optional-dependencies"]["sql"] == server["optional-dependencies"]["sql"]
    assert client["requires-python"] == server["requires-python"]


def test_the_client_alone_can_import_all_its_modules(client_only: Path, tmp_path: Path) -> None:
    paths = [path.relative_to(ROOT) for path in (ROOT / "ayder" / "client").rglob("[a-z]*.py")]
    needs_extra = {"django", "sql"}
    modules = [".".join(path.with_suffix("").parts) for path in paths if needs_extra.isdisjoint(path.parts)]
    run(client_only / "python", "-c", f"import {', '.join(modules)}", cwd=tmp_path)
    run(client_only / "python", "-m", "ayder.client.tasks", "worker", "--help", cwd=tmp_path)
    assert list(client_only.parent.glob("lib/*/site-packages/ayder/client/django/management/commands/ayder_worker.py"))
    assert not (client_only / "ayder").exists()


def test_the_client_alone_names_its_own_extra_and_has_the_spark_module(client_only: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"pip install 'ayder-client\[sql\]'"):
        run(client_only / "python", "-c", "from ayder.client import Client; Client().sql('SELECT 1')", cwd=tmp_path)
    with pytest.raises(AssertionError, match=r"(?i)pyspark"):
        run(client_only / "python", "-c", "import ayder.spark", cwd=tmp_path)


WITHOUT_PYTEST = """
from ayder.client import Client
from ayder.client.testing import running_node

with running_node() as node, Client(node.url, token=f"{node.token}\\n") as client:
    print(client.topic("t").send("x").offset)
"""


def test_a_test_node_needs_no_pytest_and_a_token_may_end_with_a_newline(installed: Path, tmp_path: Path) -> None:
    code = f"import sys; sys.modules['pytest'] = None\n{WITHOUT_PYTEST}"
    assert run(installed / "python", "-c", code, cwd=tmp_path) == "0\n"


def test_the_clients_fixtures_run_the_ayder_on_the_path(client_only: Path, installed: Path, tmp_path: Path) -> None:
    (tmp_path / "test_application.py").write_text(APPLICATION_TEST)
    assert "1 passed" in run(client_only / "python", "-m", "pytest", cwd=tmp_path, PATH=str(installed))
    with pytest.raises(AssertionError, match="there is no `ayder` command on PATH"):
        run(client_only / "python", "-m", "pytest", cwd=tmp_path, PATH=str(tmp_path))


@pytest.mark.timeout(900)
def test_the_installed_node_cli_client_and_manual_work(installed: Path, node: str, tmp_path: Path) -> None:
    ayder = installed / "ayder"
    run(ayder, "produce", "greetings", "-p", "0", "from the command line", cwd=tmp_path, AYDER_URL=node)
    assert run(installed / "python", "-c", PROGRAM, cwd=tmp_path, AYDER_URL=node) == (
        "['from the command line', 'from the client']\n"
    )
    assert run(ayder, "consume", "greetings", cwd=tmp_path, AYDER_URL=node) == "from the command line\nfrom the client\n"
    assert "<title>" in run(ayder, "api", "GET", "/console/", cwd=tmp_path, AYDER_URL=node)
    assert "export function subscribe(" in run(ayder, "api", "GET", "/subscribe.js", cwd=tmp_path, AYDER_URL=node)
    assert run(ayder, "docs", "kv-store", cwd=tmp_path) == (ROOT / "docs" / "guides" / "kv-store.md").read_text()
    assert "guides/kv-store" in run(ayder, "docs", cwd=tmp_path)
    assert "work-queues" in run(ayder, "docs", "--search", "visibility", "timeout", cwd=tmp_path)
    assert run(ayder, "docs", "changelog", cwd=tmp_path) == (ROOT / "CHANGELOG.md").read_text()
    assert run(ayder, "docs", "0.1.0", cwd=tmp_path) == (ROOT / "changelogs" / "0.1.0.md").read_text()
    assert f"ExecStart={ayder} serve" in run(ayder, "systemd-unit", cwd=tmp_path)


# -- a storage plug-in ------------------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def sqlite_example(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the example that the wheel ships, which is then installed next to the wheel."""
    (shipped,) = installed.parent.glob("lib/*/site-packages/ayder/manual/examples/sqlite")
    folder = shutil.copytree(shipped, tmp_path_factory.mktemp("plug-in") / "sqlite")
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", cwd=folder)
    pip = (sys.executable, "-m", "pip", "--python", installed / "python")
    run(*pip, "install", "--quiet", *folder.glob("dist/*.whl"), cwd=folder)
    return folder


@pytest.mark.soak
def test_the_wheel_checks_a_plug_in_outside_the_checkout(installed: Path, sqlite_example: Path, tmp_path: Path) -> None:
    run(sys.executable, "-m", "pip", "install", "--quiet", "--target", "tools", f"pytest=={pytest.__version__}", cwd=tmp_path)
    command = (installed / "python", "-m", "pytest", "-W", "error", "--basetemp", tmp_path / "tests")
    output = run(*command, cwd=sqlite_example, PYTHONPATH=str(tmp_path / "tools"))
    assert " passed, 2 skipped" in output


@pytest.mark.soak
@pytest.mark.chaos
@pytest.mark.usefixtures("sqlite_example")
def test_three_nodes_on_sqlite_pass_the_chaos_test(installed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ayder = [str(installed / "python"), "-I", "-m", "ayder"]
    flags = ["--set", "storage.log=sqlite", "--set", "kv.backend=sqlite"]
    run_installed = f"import os, sys\nos.execv({ayder[0]!r}, {ayder} + sys.argv[1:] + {flags})\n"
    monkeypatch.setattr(Cluster, "default_startup_code", run_installed)
    cell = CELLS["mixed"]
    run_seeded(tmp_path, lambda place, seed: run_cell(place, cell, seed=seed), lambda found: found.assert_enough_coverage(cell))
    assert {path.name for path in tmp_path.rglob("*.sqlite")} == {"log.sqlite", "keys.sqlite"}
    assert list(tmp_path.rglob("seg-*")) == []
