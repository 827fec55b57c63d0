"""A connection for tests in which no request may fail while nodes shut down."""

import time

from ayder.http.connection.http1 import DRAIN_QUIET_SECONDS
from tests.system.chaos.http_client import Connection

_KEEP_ALIVE_S = DRAIN_QUIET_SECONDS / 2


class ExpiringConnection(Connection):
    """A connection that is reused only if its previous request began recently.

    A node that shuts down closes idle connections. On a busy machine, the test may pause for long enough between two requests.
    """

    _expires_at = 0.0

    async def request(self, *arguments, **options):
        now = time.monotonic()
        if now >= self._expires_at:
            await self.close()
        self._expires_at = now + _KEEP_ALIVE_S
        return await super().request(*arguments, **options)
