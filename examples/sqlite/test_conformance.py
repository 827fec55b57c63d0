from ayder_sqlite.kv import SqliteKv
from ayder_sqlite.log import SqliteLogStore

from ayder.storage.testing import KvBackendTests, LogStoreTests


class TestLog(LogStoreTests):
    store_class = SqliteLogStore


class TestKv(KvBackendTests):
    backend_class = SqliteKv
