"""The responses of the KV store. Except for ``NamespaceList``, their handlers encode them by hand, for speed."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, TypedDict

from ayder.http.api.annotations import Named
from ayder.http.api.fields import (
    Cas,
    Count,
    ExpiresAt,
    LocalRead,
    LoggedWrite,
    NextAfter,
    Ok,
    Revision,
)


class KeyPut(Ok, LoggedWrite):
    cas: Cas
    expires_at_ms: NotRequired[ExpiresAt]


class KeyDeleted(Ok, LoggedWrite):
    deleted: Annotated[bool, "False if the key did not exist"]
    revision: NotRequired[Revision]


class _Key(TypedDict, total=False):
    key: Annotated[str, "The key, if it is valid UTF-8"]
    key_b64: Annotated[str, "The key in base64, if it is not valid UTF-8"]


class KeyChange(_Key):
    revision: Revision
    type: Literal["put", "delete", "expire"]
    cas: NotRequired[Cas]
    value: NotRequired[Annotated[str, "For a put: the value in base64"]]
    expires_at_ms: NotRequired[ExpiresAt]


class _Watched(TypedDict, total=False):
    changes: list[Annotated[KeyChange, Named("KeyChange")]]
    next_since: Revision
    truncated: Annotated[bool, "With `watch=1`: whether more changes are available now"]


class KeyValue(LocalRead, _Watched, total=False):
    """A key's value, its metadata, or its changes."""

    cas: Cas
    value: Annotated[str, "Base64"]
    ttl_ms: Annotated[Count, "With /meta: remaining time to live; 0 if the key never expires"]
    ok: Literal[True]
    count: Count
    revision: Revision


class ListedKey(_Key):
    cas: Cas
    expires_at_ms: NotRequired[ExpiresAt]
    value: NotRequired[Annotated[str, "Base64, with `values=1`"]]


class KeyList(Ok, LocalRead, _Watched):
    """A page of keys, or of their changes."""

    count: Count
    revision: Revision
    items: NotRequired[list[ListedKey]]
    next_after: NotRequired[NextAfter]
    next_after_b64: NotRequired[Annotated[str, "Replaces `next_after` if that key is not UTF-8; pass it as `after_b64`"]]
    log_time_ms: NotRequired[Annotated[int, "Current log time, which determines expiry, in Unix milliseconds"]]


class NamespaceList(Ok):
    namespaces: list[str]
    next_after: NextAfter
