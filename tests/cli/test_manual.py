"""``ayder docs`` and ``ayder systemd-unit``, which print files bundled with the package."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ayder.cli import manual
from tests.cli.conftest import Cli

ROOT = Path(__file__).parents[2]
UNIT = (ROOT / "deploy" / "ayder.service").read_text()


def test_the_list_has_every_page(cli: Cli) -> None:
    said = cli("docs")
    named = {line.partition(" ")[0] for line in said.lines}
    pages = {
        str(path.relative_to(ROOT / "docs").with_suffix("")).removesuffix("/README") for path in (ROOT / "docs").rglob("*.md")
    }
    assert {page for page in pages if not page.startswith("internals/adr/")} <= named
    assert {"deploy", "examples", "deploy/Dockerfile", "examples/01-produce.sh"} <= named
    assert not any(name.endswith(".pyc") or name.startswith("internals/adr/") for name in named)


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("http/keys", "docs/guides/kv-store.md"),
        ("keys", "docs/guides/kv-store.md"),
        ("docs/guides/kv-store.md", "docs/guides/kv-store.md"),
        ("adr/0001-one-log", "docs/internals/adr/0001-one-log.md"),
        ("examples", "examples/README.md"),
        ("deploy/nginx.conf", "deploy/nginx.conf"),
    ],
)
def test_a_page_is_printed_unchanged(name: str, file: str, cli: Cli) -> None:
    assert cli("docs", name).out == (ROOT / file).read_bytes()


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("kv-stoer", "there is guides/kv-store"),
        ("ayder", "there is deploy/grafana/"),
        ("../README", "`ayder docs` lists all"),
        ("zookeeper", "`ayder docs` lists all"),
        ("Certificate", "operations/credential-rotation"),
    ],
)
def test_an_unknown_page_is_reported(name: str, says: str, cli: Cli) -> None:
    said = cli("docs", name)
    assert said.code == 2
    assert says in said.err


def test_the_files_can_be_copied(cli: Cli) -> None:
    assert (Path(cli("docs", "--directory").lines[0]) / "examples" / "README.md").is_file()


def test_an_installation_without_a_manual_says_so(cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(manual, "_PACKAGE", tmp_path / "ayder")
    assert cli("docs").code == 1
    assert "this installation has no manual" in cli("docs", "keys").err


def directives(unit: str) -> dict[str, str]:
    lines = [line.partition("=") for line in unit.splitlines() if line and line[0] not in "#["]
    return {name: value for name, _, value in lines}


def test_the_unit_is_the_bundled_one_with_this_programs_path(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/opt/ayder/bin/ayder"])
    said = cli("systemd-unit", "--config", "/etc/ayder/ayder.toml")
    assert said.out.decode() == UNIT[UNIT.index("[Unit]") :]


def test_paths_that_systemd_treats_specially(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd creates directories only under /var/lib, hides home directories, and expands % and $."""
    monkeypatch.setattr(sys, "argv", ["/home/ann/100% mine/ayder"])
    unit = directives(cli("systemd-unit", "--data", "/srv/$x y", "--user", "ann").out.decode())
    assert unit["ExecStart"] == '"/home/ann/100%% mine/ayder" serve --data "/srv/$$x y"'
    assert (unit["ReadWritePaths"], unit["User"], unit["ProtectHome"]) == ('"/srv/$x y"', "ann", "read-only")
    assert "StateDirectory" not in unit and "StateDirectoryMode" not in unit
    assert directives(cli("systemd-unit", "--data", "/var/lib/two").out.decode())["StateDirectory"] == "two"


@pytest.mark.parametrize(
    ("url", "writable", "protect_home", "private_tmp"),
    [
        ("file:///srv/my%20archive/", '"-/srv/my archive"', "yes", "yes"),
        ("file:///home/ann/archive", "-/home/ann/archive", "read-only", "yes"),
        ("file:///var/tmp/archive", "-/var/tmp/archive", "yes", None),
        ("s3://bucket/prefix", "-/mnt/archive", "yes", "yes"),
    ],
)
def test_the_unit_can_write_a_directory_archive(
    url: str, writable: str, protect_home: str, private_tmp: str | None, cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["/opt/ayder/bin/ayder"])
    (tmp_path / "a.toml").write_text(f'[archive]\nurl = "{url}"\n')
    text = cli("systemd-unit", "--data", "/srv/data", "--config", str(tmp_path / "a.toml")).out.decode()
    assert {f"ReadWritePaths={writable}", "ReadWritePaths=/srv/data"} <= set(text.splitlines())
    assert (directives(text)["ProtectHome"], directives(text).get("PrivateTmp")) == (protect_home, private_tmp)


def test_the_unit_lets_the_node_read_the_clock_status_and_the_boot_id() -> None:
    unit = directives(UNIT)
    assert {"adjtimex", "clock_adjtime"} <= set(unit["SystemCallFilter"].split())
    assert not {"ProtectClock", "ProcSubset"} & unit.keys()
    assert unit["CapabilityBoundingSet"] == "", "without CAP_SYS_TIME the clock cannot be set"


def test_the_unit_imports_nothing_from_its_working_directory(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/opt/lib/ayder/__main__.py"])
    assert " -P -m ayder serve " in directives(cli("systemd-unit").out.decode())["ExecStart"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
@pytest.mark.parametrize("flags", [[], ["--data", "/srv/x y", "--config", "/etc/ayder.toml"]])
def test_systemd_accepts_the_unit(flags: list[str], cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "ayder.service"
    file.write_bytes(cli("systemd-unit", *flags).out)
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", str(file)], capture_output=True, text=True, timeout=60)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "ayder.service" in line]) == (0, [])
