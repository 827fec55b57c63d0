"""The backend for Django's Tasks API, with Django's own package and with the backport. The tests are in ``project/``.

Django 6 needs Python 3.12, so it runs in another interpreter: ``TEST_DJANGO_PYTHON``, or the one that ``.ci/run`` installs with
the packages of ``constraints/django.txt``. Failing that, this one if its Django is new enough.
"""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from ayder.client.testing import running_node
from tests.system.docs.pages import ROOT


def interpreter_with_django_6():
    named = os.environ.get("TEST_DJANGO_PYTHON") or ROOT / "build/programs/django/bin/python"
    if os.path.isfile(named):
        return named
    if int(version("django").partition(".")[0]) >= 6:
        return sys.executable
    pytest.skip("Django 6 is not installed: set TEST_DJANGO_PYTHON to an interpreter that has it")


@pytest.mark.slow
@pytest.mark.parametrize("package", ["django.tasks", "django_tasks"])
def test_the_backend(package, tmp_path):
    python = interpreter_with_django_6() if package == "django.tasks" else sys.executable
    command = [python, "-m", "django", "test", "project", "--pattern=*checks.py", "--noinput", "--settings=project.settings"]
    with running_node() as node:
        variables = {
            "PYTHONPATH": str(ROOT),
            "SITE_URL": node.url,
            "SITE_TOKEN": node.token,
            "SITE_PACKAGE": package,
            "SITE_DATABASE": str(tmp_path / "site.db"),
        }
        done = subprocess.run(
            command, cwd=Path(__file__).parent, env=os.environ | variables, capture_output=True, text=True, timeout=450
        )
    assert done.returncode == 0, done.stderr
    assert "Ran 46 tests" in done.stderr
