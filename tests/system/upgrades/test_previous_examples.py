"""The newest release's examples, with its client and CLI, work against a node of this checkout."""

import os
import subprocess
import sys

import pytest

from tests.support.examples import script_variables
from tests.support.postgresql import postgresql, programs
from tests.support.releases import NEWEST, ROOT, released_source
from tests.support.server import Server

pytestmark = pytest.mark.soak

SCRIPTS = sorted(path.name for path in (ROOT / "examples").glob("[0-9]*.sh") if "postgresql" not in path.name)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return released_source(NEWEST, tmp_path_factory.mktemp("release"), ("ayder", "examples"))


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("node")) as server:
        yield server.start()


def check(source, command, **variables):
    environment = os.environ | {"PYTHONPATH": str(source), **script_variables(), **variables}
    done = subprocess.run(
        command, cwd=source, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_script_runs(source, url, script):
    if not (source / "examples" / script).exists():
        pytest.skip("the release does not have this example")
    variables = {"URL": url}
    if "backup" in script:  # only a release that has the node's feature level can verify and restore its backup
        variables |= {"PYTHONPATH": str(ROOT), "PYTHONSAFEPATH": "1"}
    check(source, ["sh", f"examples/{script}"], **variables)


def test_the_postgresql_script_runs(source, url):
    if (found := programs()) is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found) as database:
        check(source, ["sh", "examples/22-postgresql.sh"], URL=url, **database.environment)


def test_the_billing_service_runs(source, url):
    check(source, [sys.executable, "examples/billing/service.py"], AYDER_URL=url)
