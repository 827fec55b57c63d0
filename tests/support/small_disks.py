"""A small tmpfs that a test can fill and resize."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest


@contextlib.contextmanager
def mounted(disks: Iterable[Path], size: str) -> Iterator[None]:
    """Mount a tmpfs on each of these new directories, or skip the test."""
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs needs root")
    with contextlib.ExitStack() as on_exit:
        for disk in disks:
            disk.mkdir(parents=True)
            result = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", disk], capture_output=True, text=True)
            if result.returncode != 0:
                pytest.skip(f"no tmpfs can be mounted here: {result.stderr.strip()}")
            on_exit.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
        yield


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 2 MiB tmpfs."""
    disk = tmp_path / "disk"
    with mounted([disk], "2m"):
        yield disk


def resize(disk: Path, size: str) -> None:
    subprocess.run(["mount", "-o", f"remount,size={size}", str(disk)], check=True)
