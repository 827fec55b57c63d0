"""The extra time for a large first batch does not extend an explicit ``--timeout``."""

import pytest

from ayder.client.transport.blocking_transport import BlockingTransport


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--timeout", "30s"]], ids=["default", "explicit"])
def test_only_the_default_timeout_is_extended(cli, node, monkeypatch, flags):
    def exchange(transport, request, original=BlockingTransport.exchange):
        waits.append(request.silence_s)
        return original(transport, request)

    waits = []
    monkeypatch.setattr(BlockingTransport, "exchange", exchange)
    assert cli("produce", "uploads", *["x" * 20_000] * 100, "-s", node, *flags).code == 0
    assert (max(waits) > 30) == (not flags)
