"""Verifies AWS Signature Version 4 in the ``Authorization`` header.

Any region is accepted. The signature must cover the body, ``Host``, ``X-Amz-Date`` and any ``X-Amz-Target``. That header names
the operation, so a captured request could otherwise be replayed as a different one. Signatures are compared in constant time.

Reference: "Create a signed AWS API request" in the AWS IAM User Guide.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from datetime import datetime
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from ayder.http.authentication.auth import AccessKey, Authenticator, Principal
from ayder.http.messages import Request
from ayder.http.middleware.forwarding import client_host
from ayder.http.sqs.errors import SqsError
from ayder.model.errors import AyderError

_MAX_SKEW_S: Final = 15 * 60
_DEV: Final = "dev"
_SIGNATURE: Final = b"Signature="
_REQUIRED_HEADERS: Final = (b"host", b"x-amz-date")
_CREDENTIAL: Final = re.compile(
    rb"AWS4-HMAC-SHA256 +Credential=([!-.0-~]{1,128})/((\d{8})/([\w-]{0,64})/([\w-]{1,64})/aws4_request) *, *"
    rb"SignedHeaders=([!-+\--~]{1,1024}) *, *"
)
_TIMESTAMP: Final = re.compile(rb"\d{8}T\d{6}Z")


class Signed(NamedTuple):
    principal: Principal
    region: str


class _Credential(NamedTuple):
    """The part of the ``Authorization`` header before the signature. It is the same for a client's requests all day."""

    key_id: str
    scope: bytes
    date: bytes
    region: str
    headers: tuple[bytes, ...]
    header_list: bytes


def hash_body(body: bytes) -> bytes:
    return hashlib.sha256(body).hexdigest().encode()


def verify(request: Request, body_hash: bytes, authenticator: Authenticator, now_s: float) -> Signed:
    """Verify a request's signature at Unix time ``now_s``. Raises ``SqsError``."""
    headers = request.headers
    authorization = headers.get(b"authorization")
    if authorization is None:
        raise SqsError("MissingAuthenticationToken", "The request must be signed with AWS Signature Version 4.", 403)
    prefix, _, signature = authorization.rpartition(_SIGNATURE)
    credential = _parse_credential(prefix)
    if b"x-amz-target" in headers and b"x-amz-target" not in credential.headers:
        raise SqsError("IncompleteSignature", "SignedHeaders must include x-amz-target.")
    timestamp = headers.get(b"x-amz-date", b"")
    if abs(now_s - _parse_timestamp(timestamp)) > _MAX_SKEW_S:
        message = f"The request was signed at {timestamp.decode()}, more than 15 minutes from the node's time. Check both clocks."
        raise SqsError("RequestExpired", message, 403)
    key = authenticator.access_keys.get(credential.key_id) or _development_key(credential.key_id, request, authenticator)
    request_hash = hashlib.sha256(_canonical_request(request, credential, body_hash)).hexdigest().encode()
    mac = _signer(key.secret, credential.scope).copy()
    mac.update(b"AWS4-HMAC-SHA256\n%b\n%b\n%b" % (timestamp, credential.scope, request_hash))
    if not hmac.compare_digest(mac.hexdigest().encode(), signature) or not timestamp.startswith(credential.date):
        host = client_host(request).decode("latin-1")
        message = f"The signature does not match. Check the secret key, and that no proxy changed the Host header ({host!r})."
        raise SqsError("SignatureDoesNotMatch", message, 403)
    return Signed(key.principal, credential.region)


def _development_key(key_id: str, request: Request, authenticator: Authenticator) -> AccessKey:
    """Return the access key ``dev`` if ``key_id`` names it and the development token would be accepted. Raises ``SqsError``."""
    message = f"The access key {key_id!r} is not in sqs.credentials."
    if key_id == _DEV:
        try:
            return AccessKey(_DEV.encode(), authenticator.identify(request.headers | {b"authorization": b"Bearer dev"}))
        except AyderError:
            message += " The key pair dev/dev works only where the token 'dev' does: by default, on localhost without a proxy."
    raise SqsError("InvalidClientTokenId", message, 403)


@lru_cache(256)
def _parse_credential(prefix: bytes) -> _Credential:
    match = _CREDENTIAL.fullmatch(prefix)
    if match is None:
        raise SqsError("IncompleteSignature", "The Authorization header is not an AWS Signature Version 4 (AWS4-HMAC-SHA256).")
    key_id, scope, date, region, service, header_list = match.groups()
    if service != b"sqs":
        raise SqsError("SignatureDoesNotMatch", "The credential must be scoped to the service 'sqs'.", 403)
    names = tuple(header_list.split(b";"))
    if len(set(names)) < len(names):
        raise SqsError("IncompleteSignature", "SignedHeaders lists a header twice.")
    for name in _REQUIRED_HEADERS:
        if name not in names:
            raise SqsError("IncompleteSignature", f"SignedHeaders must include {name.decode()}.")
    return _Credential(key_id.decode(), scope, date, region.decode(), names, header_list)


@lru_cache(16)
def _parse_timestamp(timestamp: bytes) -> float:
    try:
        if _TIMESTAMP.fullmatch(timestamp):
            return datetime.fromisoformat(timestamp.decode()).timestamp()
    except ValueError:
        pass
    raise SqsError("IncompleteSignature", "The header X-Amz-Date must have the form 20250131T120000Z.")


@lru_cache(256)
def _signer(secret: bytes, scope: bytes) -> hmac.HMAC:
    """Return an HMAC keyed with the signing key for one day and region. The caller must copy it."""
    key = b"AWS4" + secret
    for part in scope.split(b"/"):
        key = hmac.digest(key, part, "sha256")
    return hmac.new(key, digestmod="sha256")


def _canonical_request(request: Request, credential: _Credential, body_hash: bytes) -> bytes:
    headers = request.headers
    path = request.path if request.path == b"/" else quote_from_bytes(request.path).encode()  # AWS signs the path encoded twice
    lines = [request.method.encode(), path, _canonical_query(request.query) if request.query else b""]
    for name in credential.headers:
        value = client_host(request) if name == b"host" else headers.get(name, b"")
        lines.append(b"%b:%b" % (name, b" ".join(value.split())))
    lines += (b"", credential.header_list, body_hash)
    return b"\n".join(lines)


def _canonical_query(query: bytes) -> bytes:
    pairs = (part.partition(b"=")[::2] for part in query.replace(b"+", b" ").split(b"&"))
    encoded = sorted([quote_from_bytes(unquote_to_bytes(text), safe="") for text in pair] for pair in pairs)
    return "&".join(map("=".join, encoded)).encode()
