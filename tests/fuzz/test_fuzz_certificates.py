"""The X.509 reader agrees with ``cryptography`` wherever that reads a certificate, and otherwise raises only ``ValueError``."""

from __future__ import annotations

import contextlib
import ssl
import warnings
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given
from hypothesis import strategies as st

from ayder.formats.x509 import common_validity, validity_of_der
from tests.fuzz.damage import damaged
from tests.support.drawn import drawn

KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
EDGES = [datetime(1950, 1, 1), datetime(2049, 12, 31, 23, 59, 59), datetime(2050, 1, 1), datetime(9999, 12, 31, 23, 59, 59)]
TIMES = (st.sampled_from(EDGES) | st.datetimes(EDGES[0], EDGES[-1])).map(lambda time: time.replace(tzinfo=UTC))


def certificate(times, serial, issuer_parts):
    """A long issuer needs lengths of one and of two extra bytes."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "o" * 60)] * issuer_parts)
    builder = x509.CertificateBuilder(name, name, KEY.public_key(), serial, *(one.replace(tzinfo=None) for one in sorted(times)))
    return builder.sign(KEY, None).public_bytes(Encoding.DER)


CERTIFICATES = st.builds(certificate, st.tuples(TIMES, TIMES), st.integers(1, 1 << 150), st.integers(0, 5))
ONE = certificate([one.replace(tzinfo=UTC) for one in EDGES[1:3]], 1, 0)


def reference(der):
    with warnings.catch_warnings(action="ignore"):
        read = x509.load_der_x509_certificate(der)
        return read.not_valid_before_utc.timestamp(), read.not_valid_after_utc.timestamp()


@drawn(30)
@given(st.lists(CERTIFICATES, min_size=1, max_size=2))
def test_a_chain_is_valid_while_all_its_certificates_are(chain):
    begins, ends = zip(*map(reference, chain), strict=True)
    assert common_validity("".join(map(ssl.DER_cert_to_PEM_cert, chain))) == (max(begins), min(ends))


@pytest.mark.slow
@drawn(150)
@given(st.integers(0, 70), st.sampled_from(b"0129Z") | st.integers(0, 255))
def test_with_one_byte_changed_it_agrees_with_the_library(at, byte):
    """The first 70 bytes hold everything up to the end of the validity."""
    der = ONE[:at] + bytes([byte]) + ONE[at + 1 :]
    try:
        expected = reference(der)
    except (ValueError, x509.InvalidVersion):
        with contextlib.suppress(ValueError):
            validity_of_der(der)
    else:
        assert validity_of_der(der) == expected


@drawn(60)
@given(damaged(st.just(ssl.DER_cert_to_PEM_cert(ONE)), st.text("A/=-\né", max_size=3)))
def test_damaged_pem_is_read_or_is_a_value_error(pem):
    with contextlib.suppress(ValueError):
        assert all(isinstance(one, int) for one in common_validity(pem))
