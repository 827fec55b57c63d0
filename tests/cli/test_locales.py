"""Commands accept and print any text, even where Python's encodings are ASCII."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import HANG_S

pytestmark = pytest.mark.slow
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def ayder(*words: str, environment: dict[str, str] = ASCII) -> str:
    command = [sys.executable, "-m", "ayder", *words]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, timeout=HANG_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def test_a_server_command(tmp_path: Path) -> None:
    config = tmp_path / "ayder.toml"
    config.write_bytes(f'[[auth.tokens]]\nname = "Zoë"\nsha256 = "{1:064}"\nscopes = ["consume:*"]\n'.encode())
    assert "Zoë" in ayder("check-config", "--config", str(config))
    assert r"Zo\xeb" in ayder("check-config", "--config", str(config), environment={"PYTHONIOENCODING": "ascii"})


def test_client_commands(node: str) -> None:
    ayder("produce", "locale", "thé", "café", "--key", "Zoë")
    assert ayder("consume", "locale", "--format", "%k→%v ") == "Zoë→thé Zoë→café "
    ayder("kv", "put", "locale/Zoë", "1")
    assert "Zoë" in ayder("kv", "ls", "locale")
