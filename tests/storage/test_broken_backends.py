"""The conformance tests fail for backends that are broken."""

import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.storage import broken_backends
from tests.support.waiting import HANG_S


@pytest.mark.slow
def test_each_broken_backend_fails_an_assertion(tmp_path):
    path = Path(broken_backends.__file__)
    tests = [f"{path}::Test{broken.__name__}::{test}" for broken, test in broken_backends.CAUGHT_BY.items()]
    report = tmp_path / "report.xml"
    flags = ["--noconftest", "-p", "no:cacheprovider", "--tb=line", f"--basetemp={tmp_path / 'tests'}", f"--junitxml={report}"]
    subprocess.run([sys.executable, "-m", "pytest", *flags, *tests], cwd=path.parents[2], timeout=HANG_S, check=False)

    failures = [failure.get("message") for failure in ElementTree.parse(report).iter("failure")]
    assert len(failures) == len(tests)
    assert [message for message in failures if not message.startswith(("assert ", "AssertionError"))] == []
