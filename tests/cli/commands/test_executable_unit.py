"""The ``/tmp`` that the systemd unit gives the single executable, which unpacks itself there."""

import shutil
import subprocess
import sys

import pytest

from ayder.runtime import executable
from tests.support.waiting import HANG_S

IN_MEMORY = "TemporaryFileSystem=/tmp:mode=1777"
OWN = {IN_MEMORY, "InaccessiblePaths=-/var/tmp"}
SHARED = {"ReadWritePaths=/tmp /var/tmp"}
ONLY_VAR_TMP_SHARED = {IN_MEMORY, "ReadWritePaths=/var/tmp"}
ALL = OWN | SHARED | ONLY_VAR_TMP_SHARED | {"PrivateTmp=yes"}


@pytest.fixture
def unit_for(cli, monkeypatch):
    monkeypatch.setattr(executable, "DIRECTORY", "/tmp/_MEI1")
    monkeypatch.setattr(sys, "executable", "/bin/true")
    return lambda *flags: cli("systemd-unit", *flags).out.decode()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("data", "archive", "expected"),
    [
        ("/var/lib/ayder", None, OWN),
        ("/tmpdata", "/srv/archive", OWN),
        ("/tmp", None, SHARED),
        ("/tmp/data", "/srv/archive", SHARED),
        ("/srv/data", "/tmp/archive", SHARED),
        ("/var/tmp/data", "/tmp/archive", SHARED),
        ("/var/tmp/data", None, ONLY_VAR_TMP_SHARED),
    ],
)
def test_tmp_is_in_memory_unless_that_would_hide_data(unit_for, tmp_path, data, archive, expected):
    (tmp_path / "a.toml").write_text(f'[archive]\nurl = "file://{archive}"\n')
    config = ["--config", str(tmp_path / "a.toml")] if archive else []
    assert set(unit_for("--data", data, *config).splitlines()) & ALL == expected


def test_data_that_is_linked_into_tmp_stays_visible(unit_for, monkeypatch):
    monkeypatch.setattr("os.path.realpath", lambda path: path.replace("/srv/link", "/tmp/target"))
    assert set(unit_for("--data", "/srv/link/data").splitlines()) & ALL == SHARED


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_accepts_the_unit(unit_for, tmp_path):
    file = tmp_path / "ayder.service"
    file.write_text(unit_for())
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", str(file)], capture_output=True, text=True, timeout=HANG_S)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "ayder.service" in line]) == (0, [])
