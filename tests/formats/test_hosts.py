"""Which hosts count as loopback."""

import pytest

from ayder.formats.hosts import is_loopback


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.8.7", "::1", "[::1]", "::1%lo", "::ffff:127.0.0.1", "localhost"])
def test_every_form_of_a_loopback_address_is_recognised(host):
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["", "*", "0.0.0.0", "::", "10.0.0.1", "::ffff:10.0.0.1", "fe80::1%eth0"])
def test_wildcards_and_other_addresses_are_not_loopback(host):
    assert not is_loopback(host)


@pytest.mark.parametrize("host", ["127.example.com", "127.0.0.1.example.com", "127.0.0.1%2eexample.com", "localhost.example.com"])
def test_a_name_that_starts_like_a_loopback_address_is_not_one(host):
    assert not is_loopback(host)
