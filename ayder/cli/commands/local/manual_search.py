"""Full-text search of the manual, using a temporary SQLite FTS5 index with one row per section."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Final, NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError

_SCHEMA: Final = "CREATE VIRTUAL TABLE sections USING fts5(page UNINDEXED, title, heading, body, tokenize='porter unicode61')"
# Titles come first. A section has rank 2 if its heading has the words, or has some and the page's title has the others. It has
# rank 1 if the page's title has any of them too. Decision records never do, because they repeat the subjects of the guides.
# Within a rank, a lower bm25() is better. It is negative, and its arguments weight the columns.
# Pages for contributors count less.
_QUERY: Final = """
    SELECT page, heading, highlight(sections, 3, :mark, '') FROM sections WHERE sections MATCH :expression
    ORDER BY
        CASE
            WHEN page LIKE 'internals/adr/%' OR rowid NOT IN (SELECT rowid FROM sections(:all_in_headings)) THEN 3
            WHEN rowid NOT IN (SELECT rowid FROM sections(:any_in_title)) THEN 2
            ELSE 1
        END,
        bm25(sections, 0, 4, 8, 1) * CASE WHEN page LIKE 'internals/%' OR page LIKE 'changelog%' THEN 0.6 ELSE 1 END,
        rowid
"""
_MARKUP: Final = re.compile(
    r"\]\([^)\s]*\)|\[(?=[^\][]*\]\()|</?a\b[^>]*>|<!--.*?-->|^```\w*|^[-|]+$|^\| | \|$|^\* |\*\*|`", re.MULTILINE
)
"""Link targets, anchors, comments and formatting, which are neither searched nor shown."""
_BREAK: Final = re.compile(r"\n(?=\n|\||\* |```)|(?<=[.:])\s+(?=[A-Z])")
"""The end of a paragraph, table row, list item or sentence."""
_MARK: Final = "\x01"
_CONTEXT_CHARS: Final = 115


class Match(NamedTuple):
    """A section that contains all the search terms."""

    page: str
    heading: str
    context: str


def search(pages: Mapping[str, str], query: str) -> list[Match]:
    """Return the sections of ``pages`` (Markdown by name) that contain every word of ``query``, best match first.

    Case and English word endings are ignored. A word with punctuation, such as ``ttl_ms``, must match as a phrase.
    """
    words = [" ".join(parts) for word in query.split() if (parts := re.findall(r"[^\W_]+", word))]
    if not words:
        raise UsageError("--search needs a word that contains a letter or digit")
    terms = [f'"{word}"' for word in words]
    all_words = " AND ".join(terms)
    any_word = " OR ".join(terms)
    phrase = " + ".join(terms)
    parameters = {
        # The phrase adds no matches. It ranks sections higher if they have the words in a row.
        "expression": f"{all_words} OR {phrase}",
        "all_in_headings": f"{{title heading}}: ({all_words}) AND heading: ({any_word})",
        "any_in_title": f"title: ({any_word})",
        "mark": _MARK,
    }
    unavailable = CommandExit(
        REFUSED, "searching needs Python's sqlite3 module with FTS5; use grep in `ayder docs --directory` instead"
    )
    try:
        import sqlite3  # noqa: PLC0415  (optional in Python builds)
    except ImportError:
        raise unavailable from None
    with closing(sqlite3.connect(":memory:")) as index:
        try:
            index.execute(_SCHEMA)
        except sqlite3.OperationalError:
            raise unavailable from None
        rows = ((name, *section) for name, text in pages.items() for section in _sections(text))
        index.executemany("INSERT INTO sections VALUES (?, ?, ?, ?)", rows)
        return [Match(page, heading, _context(body)) for page, heading, body in index.execute(_QUERY, parameters)]


def _sections(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield the page title, heading and plain text of each section. The text has one sentence or row per line."""
    sections: list[tuple[str, list[str]]] = []
    in_code = False
    for line in text.splitlines():
        in_code ^= line.startswith("```")
        if not sections or (not in_code and re.match("#+ ", line)):
            sections.append((_plain(line.lstrip("#")), []))
        else:
            sections[-1][1].append(line)
    for heading, lines in sections:
        yield sections[0][0], heading, "\n".join(filter(None, map(_plain, _BREAK.split("\n".join(lines)))))


def _plain(markdown: str) -> str:
    return " ".join(_MARKUP.sub("", markdown).split())


def _context(body: str) -> str:
    """Return an excerpt of the line in ``body`` that has the most search terms. ``_MARK`` precedes each term in ``body``."""
    marked = max(body.split("\n"), key=lambda line: len(set(re.findall(f"{_MARK}\\w+", line.lower()))))
    line = marked.replace(_MARK, "")
    start = max(0, min(marked.find(_MARK) - _CONTEXT_CHARS // 3, len(line) - _CONTEXT_CHARS))
    end = start + _CONTEXT_CHARS
    return ("…" if start else "") + line[start:end] + ("…" if end < len(line) else "")
