"""Stores the idempotency key of an administrative request in the same log entry as its command (guarantee API-1).

``http/once.py`` makes a ``RequestKey`` current while the request's handler runs. Just before the step that must not be repeated,
the handler calls ``expect`` or ``begin``, and ``Proposals`` adds the key to the entry of the next command that the task submits.
A retry then finds the key if, and only if, that command was committed. Without a current key, both functions do nothing.

A key is stored like that of a transaction, with an ``Answer`` as its outcome. It is in one of these states:

* *Begun*: the request has taken effect at least in part, and its response is not known.
* *Expected*: its last command was committed. The answer is the response that the handler predicted.
* *Answered*: the answer is the actual response. This takes a further entry, unless the prediction was right.

The earlier steps of a request, such as creating a missing topic, must be harmless to repeat. So must those inside
``preparing``, which may come after ``begin``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import attrs
import msgspec

from ayder.kv.idempotency import Use
from ayder.kv.transactions import encode_transaction
from ayder.model.entries import Term


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """What a retry is told. This is a stored format."""

    fields: dict[str, Any] | None = None
    """The fields of the response, or the details of the error. ``None`` while the request is only begun."""
    index_field: str = ""
    """A field whose value is the index of the entry that holds this answer."""
    error: tuple[str, str] | None = None
    """The error's code name and message, if the request was rejected."""

    def at(self, log_index: int) -> Answer:
        """Return the answer with its ``index_field`` filled in."""
        if not self.index_field or self.fields is None:
            return self
        return Answer({**self.fields, self.index_field: log_index})


encode_answer = msgspec.json.Encoder().encode
decode_answer = msgspec.json.Decoder(Answer).decode


@attrs.define(eq=False)
class RequestKey:
    """The idempotency key of a request that is being handled."""

    use: Use
    term: Term
    """The term in which the key was found to be new. In a later one, another leader may have handled a retry."""
    omitted_fields: tuple[str, ...]
    """The fields of the response that must not be stored."""
    waiting: bytes | None = None
    """The body of the ``KV_TRANSACTION`` command that goes with the request's next command."""

    def answer_of(self, response: Mapping[str, object], index_field: str = "") -> Answer:
        return Answer({name: value for name, value in response.items() if name not in self.omitted_fields}, index_field)

    def command_body(self, answer: Answer) -> bytes:
        return encode_transaction(self.use, encode_answer(answer), changes=())


CURRENT_KEY: Final = ContextVar[RequestKey | None]("request_key", default=None)


def expect(response: Mapping[str, object], *, index_field: str = "") -> None:
    """Declare that the next command completes the current request, and that ``response`` will describe its success.

    If the response has the index of that command's entry, name that field in ``index_field``.
    """
    if (key := CURRENT_KEY.get()) is not None:
        key.waiting = key.command_body(key.answer_of(response, index_field))


def begin() -> None:
    """Declare that the current request must not be repeated once its next command is committed, whatever follows."""
    if (key := CURRENT_KEY.get()) is not None:
        key.waiting = key.command_body(Answer())


@contextmanager
def preparing() -> Iterator[None]:
    """Keep the current request's key out of the entries of this block's commands, because they only prepare its effect."""
    token = CURRENT_KEY.set(None)
    try:
        yield
    finally:
        CURRENT_KEY.reset(token)
