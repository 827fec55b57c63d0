"""A storage plug-in's own settings, from every source, and what ``ayder check-config`` says about backends."""

from importlib.metadata import EntryPoint
from pathlib import Path

import attrs
import pytest

from ayder.__main__ import main
from ayder.config.loading import ConfigError, load_config
from ayder.config.plug_in_options import plug_in_options
from tests.storage import sqlite_example


@attrs.frozen
class Options:
    segment_blocks: int
    password: str
    pages: int | None = None
    is_fast: bool = False
    path: Path = Path()
    hosts: tuple[str, ...] = ()


def options_of(flags=(), environment=(), toml=""):
    flags = {f"storage.options.{name}": text for name, text in dict(flags).items()}
    return plug_in_options(Options, "storage", load_config(flags, dict(environment), toml).storage)


def test_each_source_overrides_single_options():
    toml = "[storage]\nsegment_blocks = 7\n[storage.options]\npassword = 'file'\npages = 1\npath = '/a'\nis_fast = true"
    environment = {"AYDER_STORAGE__OPTIONS__PAGES": "2", "AYDER_STORAGE__OPTIONS__PASSWORD": "variable"}
    flags = {"password": "007", "is_fast": "no", "hosts": "a,b"}
    assert options_of(flags, environment, toml) == Options(7, "007", 2, False, Path("/a"), ("a", "b"))


def test_all_wrong_options_are_reported_without_their_values():
    with pytest.raises(ConfigError) as caught:
        options_of({"pages": "hunter2", "pasword": "hunter2", "segment_blocks": "1"}, toml="storage.options.is_fast = 'hunter2'")
    assert [error.removeprefix("storage.options.") for error in caught.value.errors] == [
        "pasword: no such option; this backend has password, pages, is_fast, path, hosts",
        "segment_blocks: no such option; did you mean storage.segment_blocks?",
        "password: is missing",
        "pages: expected a whole number",
        "is_fast: expected true or false",
    ]


def test_the_options_must_be_a_table():
    with pytest.raises(ConfigError, match=r"storage\.options: expected a table \(from file"):
        options_of({"pages": "1"}, toml="storage.options = 'hunter2'")


def check_config(settings):
    return main(["check-config", *(f"--set={setting}" for setting in settings.split())])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("storage.log=floppy", "storage.log: there is no log store 'floppy'"),
        ("kv.backend=floppy", "kv.backend: there is no KV backend 'floppy'"),
        ("storage.log=moved", "storage.log: the plug-in 'moved' cannot be loaded"),
        ("storage.options.cache_kib=1", "storage.options.cache_kib: no such option"),
        ("kv.options.cache_kib=1", "kv.options.cache_kib: no such option"),
        ("kv.backend=sqlite kv.options.cache_kib=0", "kv.options: 'cache_kib' must be > 0"),
    ],
)
def test_check_config_checks_backends_and_their_options(monkeypatch, capsys, settings, message):
    sqlite_example.install(monkeypatch, moved="ayder_sqlite.gone:Store")
    assert check_config(settings) == 2
    assert message in capsys.readouterr().err


def test_check_config_does_not_print_options(monkeypatch, capsys):
    sqlite_example.install(monkeypatch)
    assert check_config("storage.log=sqlite storage.options.cache_kib=987654") == 0
    assert "987654" not in capsys.readouterr().out


def test_built_in_backends_ignore_outdated_entry_points(monkeypatch):
    def entry_points(group):
        return [EntryPoint(name, "ayder.gone:Class", group) for name in ("aof", "lmdb")]

    monkeypatch.setattr("ayder.storage.backends.entry_points", entry_points)
    assert check_config("") == 0


def test_an_annotation_that_cannot_be_resolved_is_a_configuration_error():
    options = attrs.make_class("Options", {"path": attrs.field(default=None)})
    options.__annotations__ = {"path": "ImportedForTypeCheckers"}
    with pytest.raises(ConfigError, match="ImportedForTypeCheckers"):
        plug_in_options(options, "storage", load_config({"storage.options.path": "x"}, {}, "").storage)
