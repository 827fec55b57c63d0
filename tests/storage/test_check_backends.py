"""The checks of ``ayder check-config`` reject plug-ins with which a node could not start, and no others."""

import attrs
import pytest

from ayder.config.loading import ConfigError, load_config
from ayder.storage.aof import AofLogStore, AofOptions
from ayder.storage.backends import check_archive_support, check_backends
from tests.storage import aof_plug_ins, sqlite_example

ARCHIVE = {"archive.url": "file:///archive"}


@attrs.frozen
class OneOption:
    slow_ms: int = 500


class Timed(AofLogStore):
    options_class = OneOption


class Converting(Timed):
    @classmethod
    def open(cls, path, options, **identity):
        return super().open(path, AofOptions(), **identity)


class Optionless(AofLogStore):
    options_class = None


def check(log, **settings):
    config = load_config({"storage.log": log, **settings}, {}, None)
    check_backends(config)
    check_archive_support(config)


def test_options_that_reach_aof_must_inherit_its_options(monkeypatch):
    sqlite_example.install(monkeypatch, timed=f"{__name__}:Timed")
    with pytest.raises(ConfigError, match=r"OneOption must inherit ayder\.storage\.aof\.AofOptions"):
        check("timed")


@pytest.mark.parametrize("store", ["Converting", "Optionless"])
def test_a_subclass_that_passes_no_options_of_its_own_to_aof_is_accepted(monkeypatch, store):
    sqlite_example.install(monkeypatch, theirs=f"{__name__}:{store}")
    check("theirs")


def test_an_archive_needs_a_store_with_snapshots(monkeypatch):
    aof_plug_ins.install(monkeypatch)
    for log in ("aof", "subclass", "wrapper"):
        check(log, **ARCHIVE)
    with pytest.raises(ConfigError, match="archiving needs snapshots"):
        check("sqlite", **ARCHIVE)
