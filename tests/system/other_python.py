"""Run ``make test`` in a fresh clone on another Python: ``python -m tests.system.other_python 3.13``. ``make soak`` calls this.

The interpreter comes from the path, or else from conda-forge through ``micromamba``. Only committed changes are tested.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]


def supported_versions():
    return re.findall(r'"Programming Language :: Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text())


def interpreter(version, directory):
    name = f"python{version}"
    # A version manager's shim is on the path even if that version is not active.
    if shutil.which(name) and subprocess.run([name, "-c", ""], capture_output=True, check=False).returncode == 0:
        return name
    if not shutil.which("micromamba"):
        sys.exit(f"neither {name} nor micromamba is installed")
    subprocess.run(["micromamba", "create", "-q", "-y", "-p", directory, "-c", "conda-forge", f"python={version}"], check=True)
    return directory / "bin" / name


def main(version):
    environment = {name: value for name, value in os.environ.items() if name not in ("DRAWN_TIMES", "MAKEFLAGS", "VENV")}
    with tempfile.TemporaryDirectory(prefix="ayder-") as directory:
        python, clone = interpreter(version, Path(directory, "python")), Path(directory, "clone")
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        return subprocess.run(["make", "test", f"PYTHON={python}"], cwd=clone, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
