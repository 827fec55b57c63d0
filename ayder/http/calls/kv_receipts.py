"""Receipts of puts and deletes of keys.

Owns: their JSON. Must not know: how a command gets into the log, when a write is answered (``receipts.py``).
"""

from __future__ import annotations

from ayder.broker.state.machine import Result
from ayder.http.calls.receipts import WriteReceipt
from ayder.kv.commands import KvDeleted, KvRepeated, KvStored

__all__ = ["KeyReceipt"]


class KeyReceipt(WriteReceipt):
    """The receipt of a put or delete. ``detail`` is its idempotency key, which may be empty. Implements ``ResultWaiter``."""

    def applied(self, result: Result, log_index: int) -> None:
        """Respond with the outcome. A retry reports the outcome and the log index of its first attempt."""
        tail = b',"duplicate":false' if self.detail else b""
        if type(result) is KvRepeated:
            result, log_index = result
            tail = b',"duplicate":true'
        if type(result) is KvStored:
            head = b'"cas":%d' % result.version
            if result.expires_at_ms:
                head += b',"expires_at_ms":%d' % (result.expires_at_ms + self.context.broker.state.timestamps.correction_ms)
        else:
            assert isinstance(result, KvDeleted), result
            head = b'"deleted":true,"revision":%d' % result.version if result.deleted else b'"deleted":false'
        self.committed(b'{"ok":true,%b,%b,"batch_id":%d%b}' % (head, self.context.claims.committed, log_index, tail), log_index)
