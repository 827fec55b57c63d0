"""The replicated KV store: versioned keys with conditional writes, expiry and watches, stored in LMDB.

``api`` validates requests and submits ``commands`` to the log. ``state_machine`` applies them to an in-memory ``overlay``,
which ``flusher`` writes to a ``backend`` in batches. LMDB is only a cache: ``recovery`` and ``repair`` can rebuild it from
the newest of the ``exports`` and the log entries after it.

A *stored key* is a namespace and a key, joined into one byte string. An *item* is the encoded version, expiry time and value of
a key. The store's *revision* counts its changes, and a key's *version* is the revision of its last change.
The *history* lists the recent changes for watchers, and an *export* is a file with a full copy of the store at one log index.
"""
