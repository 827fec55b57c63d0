"""Log stores that are built on ``aof`` in different ways, and a helper that installs them together with the SQLite example."""

import attrs

from ayder.storage.aof import AofLogStore, AofOptions
from tests.storage import sqlite_example


@attrs.frozen(kw_only=True)
class SubclassOptions(AofOptions):
    label: str = ""


class SubclassLogStore(AofLogStore):
    pass


class WrapperLogStore:
    """Uses AOF's files, which its class does not show."""

    options_class = AofOptions

    @classmethod
    def open(cls, path, options, **identity):
        store = cls()
        store.inner = AofLogStore.open(path, options, **identity)
        return store

    def __getattr__(self, name):
        return getattr(self.inner, name)


class ElsewhereLogStore(AofLogStore):
    """A subclass that does not use the directory ``log``."""

    @classmethod
    def open(cls, path, options, **identity):
        return super().open(path.with_name("elsewhere"), options, **identity)


def install(monkeypatch):
    names = {name: f"{__name__}:{name.title()}LogStore" for name in ("subclass", "wrapper", "elsewhere")}
    sqlite_example.install(monkeypatch, journal="tests.storage.journal_log_store:JournalLogStore", **names)
