"""``make constraints``: write the files in ``constraints/``, and check that they install on other machines.

The files name packages, versions and hashes, but no index. The check needs no other machine: uv lists the wheels that suit each
platform and version of Python, and the hash of every one must be pinned, because an installer may choose any of them.
"""

from __future__ import annotations

import argparse
import itertools
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

ROOT = Path(__file__).parents[1]
DIRECTORY = ROOT / "constraints"
PYPROJECT = (ROOT / "pyproject.toml").read_text()

PYTHONS = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', PYPROJECT)
PYTHONS_WITH_WHEELS = [python for python in PYTHONS if python != "3.15"]  # lmdb has no wheel for it
PLATFORMS = ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "aarch64-apple-darwin")
PORTABLE_FILES = ("uv", "runtime", "dev", "archive", "speed")
"""The pins that ``make serve``, ``make test`` and the container image install."""


class ResolutionFailed(Exception):
    """uv found no suitable packages, or could not reach the index."""


def _uv_compile(requirements: str, *options: str | Path) -> str:
    command = ["uv", "pip", "compile", "--no-header", "--no-annotate", *options, "-"]
    done = subprocess.run(command, input=requirements, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise ResolutionFailed(done.stderr.strip())
    return done.stdout


def without_hashes(pins: str) -> str:
    return re.sub(r" \\\n +--hash=\S+", "", pins)


def _write(name: str, requirements: Sequence[str], *options: str | Path, python: str = PYTHONS[0]) -> None:
    """Write one file of pins. Its versions stay as they are where they can."""
    path = DIRECTORY / f"{name}.txt"
    with tempfile.TemporaryDirectory() as scratch:
        # uv keeps the versions that it finds in its output file. It would also keep an incomplete list of hashes.
        output = Path(scratch, path.name)
        output.write_text(without_hashes(path.read_text()) if path.exists() else "")
        _uv_compile(
            "\n".join(requirements), *options, "--universal", "--generate-hashes", "--python-version", python, "-o", output
        )
        path.write_text(output.read_text())


def write_all(*options: str) -> None:
    project = tomllib.loads(PYPROJECT)["project"]
    extras = project["optional-dependencies"]
    runtime = project["dependencies"] + extras["build"]
    development = runtime + extras["archive"] + extras["speed"] + extras["sql"] + extras["dev"]
    _write("dev", development, *options)
    _write("spark", development + extras["spark"], *options)
    _write("uv", ["uv"], *options)

    as_in_development = (*options, "--constraint", DIRECTORY / "dev.txt")
    _write("runtime", runtime, *as_in_development)
    _write("archive", extras["archive"], *as_in_development)
    _write("speed", extras["speed"], *as_in_development)
    _write("executable", ["pyinstaller"], *as_in_development)
    _write("django", ["django>=6", "django-tasks>=0.12", "anyio", "httptools", "msgspec"], *as_in_development, python="3.12")
    _write("openapi", ["openapi-python-client"], *as_in_development)
    _write("site", ["zensical"], *as_in_development)


def problems(pins: str, platform: str, python: str) -> Iterator[str]:
    """Yield each reason why ``pins`` may not install from wheels on a machine."""
    machine = ("--python-platform", platform, "--python-version", python)
    try:
        lock = _uv_compile(without_hashes(pins), *machine, "--only-binary", ":all:", "--format", "pylock.toml")
    except ResolutionFailed as error:
        yield str(error)
        return

    for package in tomllib.loads(lock)["packages"]:
        if any(wheel["hashes"]["sha256"] not in pins for wheel in package["wheels"]):
            yield f"a wheel of {package['name']} {package['version']} has no pinned hash"


def check_all() -> bool:
    """Print the problems of every supported machine, and return whether there are none."""
    is_clean = True
    for name, platform, python in itertools.product(PORTABLE_FILES, PLATFORMS, PYTHONS_WITH_WHEELS):
        for problem in problems((DIRECTORY / f"{name}.txt").read_text(), platform, python):
            sys.stderr.write(f"constraints/{name}.txt on {platform} with Python {python}: {problem}\n")
            is_clean = False
    return is_clean


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m release.constraints")
    parser.add_argument("--upgrade", action="store_true", help="take the newest version of every package")
    parser.add_argument("--check", action="store_true", help="write nothing")
    options = parser.parse_args()
    if options.upgrade:
        write_all("--upgrade")
    elif not options.check:
        write_all()

    if not check_all():
        return 1
    sys.stdout.write(f"the pins have wheels for Python {', '.join(PYTHONS_WITH_WHEELS)} on {', '.join(PLATFORMS)}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
