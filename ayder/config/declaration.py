"""Helpers that declare a setting with its default, limits and help text, and validators that settings share.

A validator returns an error message, or ``None`` if the value is valid.
"""

import math
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import attrs

KIB = 1024
MIB = 1024 * KIB
ONE_DAY_MS = 24 * 3600 * 1000

Validator = Callable[[Any], str | None]


class InvalidValue(ValueError):
    """An invalid setting value. ``problem`` is the message without the value, for use if the value may be a secret."""

    def __init__(self, problem: str, value: object, suffix: str = "") -> None:
        super().__init__(f"{problem} got {value!r}{suffix}")
        self.problem = problem.rstrip(",;")


def setting(
    default: object,
    help: str,
    *,
    unit: str = "",
    at_least: float | None = None,
    at_most: float | None = None,
    one_of: tuple[str | int, ...] = (),
    check: Validator | None = None,
    shown: bool = True,
) -> Any:
    """Declare a setting. Limits are inclusive, ``check`` is a validator, and ``shown=False`` marks a secret."""

    def validate(_instance: object, attribute: "attrs.Attribute[Any]", value: Any) -> None:
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError(f"must be a finite number, got {value}")
        if at_least is not None and value < at_least:
            raise ValueError(f"must be at least {at_least}, got {value}")
        if at_most is not None and value > at_most:
            raise ValueError(f"must be at most {at_most}, got {value}")
        if one_of and value not in one_of:
            raise InvalidValue(f"must be one of {', '.join(map(str, one_of))};", value)
        if check is not None and (problem := check(value)):
            raise ValueError(problem)

    limits = {"at_least": at_least, "at_most": at_most, "one_of": one_of}
    return attrs.field(default=default, validator=validate, repr=shown, metadata={"help": help, "unit": unit, **limits})


def milliseconds(default: int, help: str, *, at_least: int = 1, at_most: int = ONE_DAY_MS) -> Any:
    return setting(default, help, unit="ms", at_least=at_least, at_most=at_most)


def size(default: int, help: str, *, at_least: int = 1, at_most: int = 1 << 40) -> Any:
    return setting(default, help, unit="bytes", at_least=at_least, at_most=at_most)


def count(default: int, help: str, *, at_least: int = 1, at_most: int = 1_000_000) -> Any:
    return setting(default, help, at_least=at_least, at_most=at_most)


def matching(pattern: str, message: str) -> Validator:
    """Return a validator that reports ``message`` unless the whole value matches the regular expression ``pattern``."""
    return lambda value: None if re.fullmatch(pattern, value) else message


def not_empty(value: str) -> str | None:
    return None if value else "must not be empty"


def origins(values: tuple[str, ...]) -> str | None:
    """Validate a list of CORS origins."""
    wrong = [value for value in values if value != "*" and not re.fullmatch(r"https?://[^/\s]+", value)]
    return f"not an origin (scheme://host[:port]): {', '.join(wrong)}" if wrong else None


def path_prefixes(values: tuple[str, ...]) -> str | None:
    """Validate a list of path prefixes. The error gives positions, not values, which might be secrets."""
    wrong = [str(number) for number, value in enumerate(values, start=1) if not value.startswith("/")]
    return f"each path prefix must start with /; check entry {', '.join(wrong)}" if wrong else None


def node_name(value: str) -> str | None:
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", value):
        return None
    return f"not a name: {value!r}; use up to 128 letters, digits, '.', '_' or '-', starting with a letter or digit"


def server_url(value: str) -> str | None:
    """Validate a node URL. It is used in redirects, so it may contain only a scheme, a host and a port."""
    if not value:
        return None
    try:
        port = urlsplit(value).port
    except ValueError:
        port = 0
    is_valid = re.fullmatch(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]+)?", value) and port != 0
    return None if is_valid else f"not the URL of a node (http://HOST[:PORT]): {value!r}"
