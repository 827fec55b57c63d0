"""The examples in operations/credential-rotation.md run in order on a node with TLS.

Each ``sleep 1`` is replaced by SIGHUP, which reloads the credentials immediately.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme

from ayder.config.loading import token_hash
from tests.support.contained_failures import watch_log
from tests.support.examples import text_fits
from tests.support.ports import free_ports
from tests.system.docs.pages import ROOT, examples, text_of

pytestmark = pytest.mark.slow
TOKEN = "an-operator-of-the-manual"
SETTINGS = """\
[http]
port = {port}
tls_certificate = "{etc}/certificate.pem"
tls_key = "{etc}/key.pem"

[[auth.tokens]]
name = "operator"
sha256 = "{sha256}"
"""


def issue(folder: Path, authority: trustme.CA, days: int) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    issued = authority.issue_cert("127.0.0.1", not_after=datetime.now(UTC) + timedelta(days=days))
    issued.cert_chain_pems[0].write_to_path(folder / "certificate.pem")
    issued.private_key_pem.write_to_path(folder / "key.pem")


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Start a node whose certificate is about to expire, and yield a shell environment for it."""
    etc, home, authority, (port,) = tmp_path / "etc/ayder", tmp_path / "home", trustme.CA(), free_ports(1)
    issue(etc, authority, days=5)
    issue(home / "renewed", authority, days=90)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    (etc / "ayder.toml").write_text(SETTINGS.format(port=port, etc=etc, sha256=token_hash(TOKEN)))
    program = tmp_path / "bin/ayder"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m ayder "$@"\n')
    program.chmod(0o755)
    environment = {
        "PATH": f"{program.parent}:{os.environ['PATH']}", "HOME": str(home), "MACHINE": str(tmp_path),
        "SSL_CERT_FILE": str(tmp_path / "ca.pem"), "AYDER_URL": f"https://127.0.0.1:{port}", "AYDER_TOKEN": TOKEN,
    }  # fmt: skip
    command = [
        sys.executable,
        "-m",
        "ayder",
        "serve",
        "--config",
        str(etc / "ayder.toml"),
        "--data",
        str(tmp_path / "var/lib/ayder"),
    ]
    watch_log(tmp_path / "log")
    with (
        open(tmp_path / "log", "w") as log,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=log, text=True) as node,
    ):
        try:
            assert node.stdout is not None and " listens on https://" in node.stdout.readline()
            yield environment | {"NODE": str(node.pid)}
            node.terminate()
            assert node.wait(timeout=60) == 0, "SIGHUP does not end it"
        finally:
            node.kill()


def test_examples_produce_the_output_shown(machine: dict[str, str]) -> None:
    kept: dict[str, str] = {}
    for block in examples(text_of("operations/credential-rotation.md")):
        code = block.code.replace("sleep 1", "kill -HUP $NODE; sleep 0.1")
        code = code.replace("/etc/", "$MACHINE/etc/").replace("/var/lib/", "$MACHINE/var/lib/")
        done = subprocess.run(
            ["sh", "-eu", "-c", code],
            cwd=machine["HOME"], env=machine | kept, capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip
        where = f"line {block.line}"
        assert done.returncode == 0, f"{where}: {done.stdout}{done.stderr}"
        if block.shown_as:
            assert text_fits(block.shown, done.stdout), f"{where} printed\n{done.stdout}{done.stderr}"
        for name, value in re.findall(r'^export (\w+)="\$\((.+)\)"$', block.code, re.MULTILINE):  # keep exports for later blocks
            found = subprocess.run(["sh", "-c", value], env=machine, capture_output=True, text=True, check=True)
            kept[name] = found.stdout.strip()
