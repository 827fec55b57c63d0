"""Build and start ``deploy/Dockerfile`` without a container daemon. The node becomes healthy, stores a record, and stops.

This needs root, ``buildah`` and a base image with Python: either ``PYTHON_IMAGE``, or one that ``debootstrap`` builds from
this machine's Debian packages. It takes minutes, so it runs only in ``make soak``.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.contained_failures import watch_log
from tests.support.ports import free_ports
from tests.support.waiting import wait_for
from tests.system.deploy_files import DEPLOY, ROOT

BUILD_S = 900
STOP_S = 30
USER = 10001
PYTHON = "python3,python3-venv,python3-pip,ca-certificates"
CERTIFICATES = "/etc/ssl/certs"
"""This machine's CA certificates, which let the build download packages as the host does."""

Buildah = Callable[..., str]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to build without a container daemon"),
    pytest.mark.skipif(shutil.which("buildah") is None, reason="buildah is not installed"),
]


def output_of(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=BUILD_S)
    assert done.returncode == 0, f"{command[0]}: {done.stdout[-3000:]}"
    return done.stdout.strip()


@pytest.fixture
def buildah(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Buildah:
    """Runs ``buildah`` with its image store in the test's directory."""
    settings = tmp_path / "storage.conf"
    settings.write_text(f'[storage]\ndriver = "vfs"\nrunroot = "{tmp_path}/run"\ngraphroot = "{tmp_path}/images"\n')
    monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(settings))
    return lambda *words: output_of("buildah", *words)


def python_image(buildah: Buildah, directory: Path) -> str:
    """Return a base image with Python."""
    if named := os.environ.get("PYTHON_IMAGE"):
        return named
    if shutil.which("debootstrap") is None:
        pytest.skip("PYTHON_IMAGE names no image, and debootstrap is not installed")
    sources = [path.read_text() for path in Path("/etc/apt").rglob("*") if path.suffix in (".list", ".sources")]
    mirrors = [found[0] for text in sources if (found := re.search(r"https?://\S+/debian/?(?=\s|$)", text))]
    release = re.search(r"^VERSION_CODENAME=(\w+)", Path("/etc/os-release").read_text(), re.MULTILINE)
    if not mirrors or release is None:
        pytest.skip("PYTHON_IMAGE names no image, and this is not Debian")
    root = directory / "base"
    output_of("debootstrap", "--variant=minbase", f"--include={PYTHON}", release[1], root, mirrors[0])
    (root / "usr/bin/python").symlink_to("python3")
    output_of("tar", "-C", root, "-cf", directory / "base.tar", ".")
    shutil.rmtree(root)
    (directory / "Base").write_text("FROM scratch\nADD base.tar /\n")
    buildah("bud", "--isolation", "chroot", "-f", str(directory / "Base"), "-t", "localhost/python:test", str(directory))
    (directory / "base.tar").unlink()
    return "localhost/python:test"


def test_the_image_serves(buildah: Buildah, tmp_path: Path) -> None:
    base = f"PYTHON_IMAGE={python_image(buildah, tmp_path)}"
    build = ("bud", "--isolation", "chroot", "--network", "host", "-v", f"{CERTIFICATES}:{CERTIFICATES}:ro", "--build-arg", base)
    files = ("-f", str(DEPLOY / "Dockerfile"), "--ignorefile", str(DEPLOY / "Dockerfile.dockerignore"))
    buildah(*build, *files, "-t", "localhost/ayder:test", str(ROOT))
    box = buildah("from", "localhost/ayder:test")
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    inside = ("--isolation", "chroot", "--network", "host", box, "--", "env", f"AYDER_HTTP__PORT={port}")
    log = tmp_path / "node.log"
    with log.open("wb") as output:
        watch_log(log)
        run = subprocess.Popen(
            ["buildah", "run", *inside, "AYDER_HTTP__HOST=127.0.0.1", "ayder", "serve"], stdout=output, stderr=output
        )
    try:
        token = token_in(log, url, run)
        request = urllib.request.Request(
            f"{url}/broker/topics/orders/produce?partition=0", b"hello", {"Authorization": f"Bearer {token}"}
        )
        with urllib.request.urlopen(request, timeout=10) as answer:
            assert b'"offset":0' in answer.read()
        buildah("run", *inside, "python", "/usr/local/lib/ayder/healthcheck.py")
        buildah("run", *inside, "python", "-c", "import cryptography, obstore")
        assert "GNU LESSER GENERAL PUBLIC LICENSE" in buildah("run", *inside, "cat", "/opt/ayder/THIRD-PARTY-NOTICES.txt")
        node = below(run.pid)[-1]  # the innermost
        assert user_of(node) == USER
        os.kill(node, signal.SIGTERM)
        assert run.wait(STOP_S) == 0, log.read_text()
    finally:
        for pid in [*below(run.pid), run.pid] if run.poll() is None else []:
            os.kill(pid, signal.SIGKILL)
        run.wait()


def token_in(log: Path, url: str, run: subprocess.Popen[bytes]) -> str:
    """Wait until the node is ready, and return the token that it generated."""
    for _ in range(600):
        assert run.poll() is None, log.read_text()
        try:
            with urllib.request.urlopen(f"{url}/ready", timeout=5):
                # buildah relays the node's output, so the token can reach the log later.
                return wait_for(lambda: re.search(r"^token: (\S+)\s", log.read_text(), re.MULTILINE), "no token was printed")[1]
        except (urllib.error.URLError, ConnectionError):
            time.sleep(0.1)
    raise AssertionError(f"not ready: {log.read_text()}")


def below(parent: int) -> list[int]:
    """Return the descendants of a process, whichever thread started them."""
    started = [int(pid) for file in Path(f"/proc/{parent}/task").glob("*/children") for pid in file.read_text().split()]
    return [*started, *(pid for one in started for pid in below(one))]


def user_of(pid: int) -> int:
    return Path(f"/proc/{pid}").stat().st_uid
