"""Works out from the route table which endpoints each of ``auth.skip_prefixes`` makes available without a token.

A prefix is compared with the raw path, so it opens more than it seems to. It applies to every method, and to longer names:
``/broker/topics/gh`` also matches the topic ``gh-private``. Even ``/broker/topics/gh/`` lets anyone delete the topic ``gh``,
because the router ignores a trailing slash.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import unquote

from ayder.http.router import Route

_NUMBERS: Final = ("partition", "version", "id")
"""Path parameters that only accept digits."""
_NOUNS: Final = {"ns": "namespace"}
_UNFINISHED_ESCAPE: Final = re.compile(r"%[0-9A-Fa-f]?$")


def prefix_warnings(prefixes: Iterable[str], routes: Sequence[Route]) -> tuple[str, ...]:
    return tuple(_warning(prefix, exposed_routes(prefix, routes)) for prefix in prefixes)


def _warning(prefix: str, exposed: dict[Route, str]) -> str:
    if not exposed:
        return f'auth.skip_prefixes: "{prefix}" matches no endpoint that needs a token'
    by_names: dict[str, list[str]] = {}
    for route, names in exposed.items():
        by_names.setdefault(names, []).append(f"{route.method} {route.template}")
    groups = "; ".join(f"{', '.join(endpoints)} (for {names})" for names, endpoints in by_names.items())
    advice = 'To open a single topic, use auth.anonymous_scopes = ["read:TOPIC"] instead'
    return f'auth.skip_prefixes: "{prefix}" lets anyone call these endpoints without a token, with all rights: {groups}. {advice}'


def exposed_routes(prefix: str, routes: Sequence[Route]) -> dict[Route, str]:
    """Return the protected routes that paths with ``prefix`` reach, each with a phrase for the topics or other names exposed."""
    if "?" in prefix:  # the query is not part of the path
        return {}
    *whole, partial = _UNFINISHED_ESCAPE.sub("", prefix).split("/")
    given = [(unquote(segment), True) for segment in whole if segment] + ([(unquote(partial), False)] if partial else [])
    templates = [route.template.strip("/").split("/") for route in routes]
    exposed = {}
    for route, template in zip(routes, templates, strict=True):
        names = None if route.scope is None else _names(given, template, templates)
        if names is not None:
            exposed[route] = " and ".join(names) or "every name"
    return exposed


def _names(given: list[tuple[str, bool]], template: list[str], templates: list[list[str]]) -> list[str] | None:
    """Return phrases for the names (of topics, groups and so on) that a path prefix exposes in the route ``template``.

    ``given`` holds the prefix's segments, each with a flag that says whether the segment is complete. ``templates`` has all
    routes. Return ``None`` if no path with this prefix reaches the route.
    """
    names: list[str] = []
    for at, (text, is_whole) in enumerate(given):
        if at >= len(template):
            return None
        segment = template[at]
        if not segment.startswith("{"):
            matches = segment == text if is_whole else segment.startswith(text)
            if not matches:
                return None
            continue
        parameter = segment.strip("{*}")
        noun = _NOUNS.get(parameter, parameter)
        if segment.endswith("*}"):
            start = "/".join(text for text, _ in given[at:])
            _, ends_with_slash = given[-1]
            return [*names, f'{noun} "{start}" and every {noun} below it' if ends_with_slash else _starting_with(noun, start)]
        # If another route has this text as a literal segment, the router prefers that route.
        is_shadowed = is_whole and any(other[: at + 1] == [*template[:at], text] for other in templates)
        if is_shadowed or (parameter in _NUMBERS and not text.isdigit()):
            return None
        names.append(f'{noun} "{text}"' if is_whole else _starting_with(noun, text))
    return names


def _starting_with(noun: str, start: str) -> str:
    return f'every {noun} that starts with "{start}", such as "{start}{"0" if noun in _NUMBERS else "-private"}"'
