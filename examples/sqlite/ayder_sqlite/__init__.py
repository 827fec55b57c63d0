"""A log store (``log.py``) and a KV backend (``kv.py``) for ayder, on SQLite."""
