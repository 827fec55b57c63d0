"""Readers for the files under ``deploy/``."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import HANG_S

ROOT = Path(__file__).parents[2]

DEPLOY = ROOT / "deploy"

NODES = ("node-1", "node-2", "node-3")


def read_yaml(path: Path) -> Any:
    """Return the single YAML document in a file."""
    (document,) = read_documents(path.read_text())
    return document


def read_documents(text: str) -> list[Any]:
    """PyYAML is installed as a dependency of a development tool, under another name on Python 3.13."""
    for name in ("yaml", "yaml_ft"):
        try:
            reader = importlib.import_module(name)
        except ImportError:
            continue
        return list(reader.safe_load_all(text))
    pytest.skip("PyYAML is not installed")


def run(*command: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=HANG_S)


def compose() -> dict[str, Any]:
    """Return the parsed Compose file, with its anchors resolved."""
    loaded = read_yaml(DEPLOY / "compose.yaml")
    assert isinstance(loaded, dict)
    return loaded


def instructions() -> list[tuple[str, str]]:
    """Return the instruction and argument of each Dockerfile line, with continuation lines joined."""
    text = re.sub(r"\\\n\s*", " ", (DEPLOY / "Dockerfile").read_text())
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    return [(word, rest.strip()) for word, _, rest in (line.partition(" ") for line in lines)]


def image_environment() -> dict[str, str]:
    """Return the variables that the image sets with ENV, except PATH."""
    pairs = [pair for word, argument in instructions() if word == "ENV" for pair in argument.split()]
    return {name: value for name, _, value in (pair.partition("=") for pair in pairs) if name != "PATH"}


def make_secrets(directory: Path, *names: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return run("sh", str(DEPLOY / "make-secrets.sh"), str(directory), *names, **environment)
