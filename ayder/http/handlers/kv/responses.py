"""JSON acknowledgements of KV puts and deletes."""

from __future__ import annotations

from ayder.broker.state.machine import Result
from ayder.http.handlers.write_acks import WriteAck
from ayder.kv.commands import KvDeleted, KvRepeated, KvStored


class KvWriteAck(WriteAck):
    """Acknowledges a put or delete. ``detail`` is its idempotency key, which may be empty. Implements ``ResultWaiter``."""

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
