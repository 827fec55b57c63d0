"""A broker on its own, for tests that play the driver or attach one."""

from ayder.broker.broker import Broker
from tests.support.in_process import config_of


def broker_on(store, config=None, **parts):
    """Return a broker on this log store. ``parts`` are further arguments of ``Broker``, such as ``kv``."""
    return Broker(config=config or config_of(), store=store, **parts)
