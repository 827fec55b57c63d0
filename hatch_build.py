"""Compiles the optional accelerator when ayder is installed from source. Without a C compiler, the build continues without it.

``AYDER_NO_EXTENSIONS=1`` skips it, which gives a pure Python wheel.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE = "ayder/http/coalescing/_sockets.c"
LIBRARY = "ayder/http/coalescing/_sockets.abi3.so"


def compile_accelerator(output: Path, *flags: str) -> None:
    """Raises ``OSError`` or ``subprocess.SubprocessError`` if there is no compiler, or if it fails."""
    command = [*shlex.split(os.environ.get("CC") or "cc"), "-O2", "-shared", "-fPIC", "-fstack-protector-strong"]
    command += ["-I", sysconfig.get_path("include"), *shlex.split(os.environ.get("CFLAGS", "")), *flags]
    if sys.platform == "darwin":
        command += ["-undefined", "dynamic_lookup"]
    subprocess.run([*command, Path(__file__).parent / SOURCE, "-o", output], check=True, timeout=300)


class AcceleratorHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory()
        is_editable = version == "editable"
        output = Path(self.root, LIBRARY) if is_editable else Path(self._scratch.name, "accelerator.so")
        output.unlink(missing_ok=True)  # it may have been built from older source
        if os.environ.get("AYDER_NO_EXTENSIONS", "") not in ("", "0"):
            return

        try:
            compile_accelerator(output)
        except (OSError, subprocess.SubprocessError) as error:
            self.app.display_warning(f"continuing without the optional accelerator, which could not be compiled: {error}")
            return

        if not is_editable:
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data["force_include"][str(output)] = LIBRARY
            build_data["pure_python"] = False
            build_data["tag"] = f"cp311-abi3-{platform}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()
