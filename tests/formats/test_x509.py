"""Reading the validity period of certificates written by the ``cryptography`` package, and rejecting all other input."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st

from ayder.formats.x509 import common_validity, validity_of_der
from tests.support.drawn import drawn

AUTHORITY = trustme.CA()


def pem(*ends: datetime) -> str:
    issued = [AUTHORITY.issue_cert("a", not_after=end, not_before=datetime(2020, 2, 29, tzinfo=UTC)) for end in ends]
    return "".join(one.cert_chain_pems[0].bytes().decode() for one in issued)


@pytest.mark.parametrize("end", [datetime(2031, 12, 30, 23, 59, 58, tzinfo=UTC), datetime(2055, 1, 2, tzinfo=UTC)], ids=str)
def test_utc_time_and_generalized_time_are_parsed(end: datetime) -> None:
    assert common_validity(pem(end)) == (datetime(2020, 2, 29, tzinfo=UTC).timestamp(), end.timestamp())


def test_a_chain_expires_with_its_earliest_certificate() -> None:
    first = datetime(2028, 1, 2, tzinfo=UTC)
    assert common_validity(pem(datetime(2030, 1, 2, tzinfo=UTC), first) + "\n# a comment").ends_s == first.timestamp()


@pytest.mark.parametrize("text", ["", "key", "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----"])
def test_input_that_is_not_a_certificate_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="certificate"):
        common_validity(text)


DER = ssl.PEM_cert_to_DER_cert(pem(datetime(2030, 1, 2, tzinfo=UTC)))


@drawn(60)
@given(st.integers(0, len(DER)), st.binary(max_size=4), st.integers(0, 4))
def test_a_corrupt_certificate_raises_only_value_error(at: int, instead: bytes, gone: int) -> None:
    try:
        validity_of_der(DER[:at] + instead + DER[at + gone :])
    except ValueError:
        pass
