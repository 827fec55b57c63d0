"""Full-text search of the manual, using a temporary SQLite FTS5 index with one row per section.

A query is a list of keywords, or a question. It finds the sections with any of its words, because the answer seldom repeats them
all. A section ranks higher the more of them it has, above all in its heading and its first paragraph, which say what it is about.
The rest of its page counts a little too. A word also matches the terms that the glossary's table of synonyms gives for it.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import pairwise, product
from typing import TYPE_CHECKING, Final, NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError

if TYPE_CHECKING:
    from sqlite3 import Connection

_SCHEMA: Final = (
    "CREATE VIRTUAL TABLE sections USING fts5(page UNINDEXED, title, heading, body, opening, tokenize='porter unicode61')"
)
_SYNONYMS: Final = ("reference/glossary", "Synonyms")
"""The page and heading of the table of synonyms."""
_STOP_WORD: Final = re.compile(
    "a|about|after|against|am|an|and|another|any|are|as|at|avoid|be|been|before|between|but|by|can|can t|could|did|do|does|"
    "doesn t|don t|during|each|enable|for|from|get|handle|happens?|has|have|how|i|i m|if|in|into|is|isn t|it|its|just|like|"
    "make|many|me|much|my|need|of|on|or|our|possible|set up|should|so|some|something|supports?|than|that|the|their|them|then|"
    "there|they|this|to|use|using|via|want|was|way|we|were|what|when|where|which|while|who|why|will|with|without|won t|would|"
    "you|your"
)
"""Words that make a query a question, and say nothing about its subject. They are spelled as ``_words`` returns them."""
_HEADING_WEIGHT: Final = 0.5
"""How much more a word counts in a section's heading, and again in its page's title."""
_PHRASE_WEIGHT: Final = 0.5
"""The weight of finding words in a row, in addition to finding each of them."""
_GAPS: Final = (" ", " a ", " the ")
"""What may stand between two words in a row. A query has lost its articles, but the manual has not."""
_SAME_PAGE_WEIGHT: Final = 0.15
"""The weight of a word's best score anywhere on a section's page."""
_PAGE_WEIGHTS: Final = {
    "guides/migrating": 0.6,
    "getting-started/": 1.2,
    "guides/": 1.2,
    "operations/": 1.1,
    "reference/c-implementation": 0.6,
    "examples": 0.7,
    "index": 0.4,
}
"""Factors for the scores of pages, by the first matching prefix. They favour the pages that teach the current release."""
_LISTED_LAST: Final = ("internals/", "changelog")
_MARKUP: Final = re.compile(
    r"\]\([^)\s]*\)|\[(?=[^\][]*\]\()|</?a\b[^>]*>|<!--.*?-->|^```\w*|^[-|]+$|^\| | \|$|^\* |\*\*|`", re.MULTILINE
)
"""Link targets, anchors, comments and formatting, which are neither searched nor shown."""
_BREAK: Final = re.compile(r"\n(?=\n|\||\* |```)|(?<=[.:])\s+(?=[A-Z])")
"""The end of a paragraph, table row, list item or sentence."""
_END_OF_OPENING: Final = re.compile(r"^(?:$|\||\* |```)", re.MULTILINE)
"""A blank line, or the start of a table, list or code."""
_MARK: Final = "\x01"
_CONTEXT_CHARS: Final = 115

_Term = list[str]
"""A word or phrase of the query, followed by the other spellings that match it."""


class Match(NamedTuple):
    """A section that matches a query."""

    page: str
    heading: str
    context: str


def search(pages: Mapping[str, str], query: str) -> list[Match]:
    """Return the sections of ``pages`` (Markdown by name) that match ``query``, best match first.

    Case and English word endings are ignored. A word with punctuation, such as ``ttl_ms``, matches as a phrase if it can.
    """
    if not _words(query):
        raise UsageError("--search needs a word that contains a letter or digit")

    with _index(pages) as index:
        words = _words(" ".join(_split_if_unknown(index, word) for word in query.split()))
        keywords = [word for word in words if not _STOP_WORD.fullmatch(word)] or words
        is_question = keywords != words

        terms = _terms(keywords, _synonyms(pages))
        phrases = [["".join(parts) for parts in product(first, _GAPS, second)] for first, second in pairwise(terms)]
        if is_question:
            phrases.append([" ".join(words)])  # it may be a name after all, such as "kv get"

        matches = _matches(index, " OR ".join(map(_any_of, terms)))
        scores = _scores(index, terms, phrases, matches)
        named = Counter[int]() if is_question else _named_sections(index, keywords)

    def rank(section: int) -> tuple[bool, int, float]:
        page = matches[section].page
        weight = next((weight for prefix, weight in _PAGE_WEIGHTS.items() if page.startswith(prefix)), 1)
        return page.startswith(_LISTED_LAST), -named[section], -weight * scores[section]

    return [matches[section] for section in sorted(matches, key=rank)]


def _words(query: str) -> list[str]:
    """Return the words of ``query`` in lower case, without possessives, and with spaces for the punctuation inside them."""
    text = re.sub(r"(?<=\w)['\u2019]s\b", "", query.lower())
    text = re.sub(r"\bset up\b", "set-up", text)  # apart, both words have other meanings
    return [" ".join(parts) for word in text.split() if (parts := re.findall(r"[^\W_]+", word))]


def _split_if_unknown(index: Connection, word: str) -> str:
    """Return ``word``, or its parts if no section has it. Another system's ``max.bytes`` or ``MaxBytes`` says what it is for."""
    if any(_bm25(index, f'"{phrase}"') for phrase in _words(word)):
        return word
    return re.sub(r"[._=-]|(?<=[a-z])(?=[A-Z][a-z])", " ", word)


def _synonyms(pages: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the manual's terms for each of the other words in the glossary's table, and for their inflections."""
    page, heading = _SYNONYMS
    table = next((body for _, name, body, _ in _sections(pages.get(page, "")) if name == heading), "")
    rows = [line.split(" | ") for line in table.splitlines() if " | " in line]
    synonyms = defaultdict(list)
    for term, other_words in rows[1:]:
        for word in _words(other_words):
            stem = word.removesuffix("e")
            for form in (word, f"{word}s", f"{stem}ed", f"{stem}ing"):
                synonyms[form].append(term)
    return synonyms


def _terms(keywords: Sequence[str], synonyms: Mapping[str, list[str]]) -> list[_Term]:
    terms = [[word, *synonyms.get(word, [])] for word in keywords]
    for first, second in pairwise(terms):
        if second[0] in ("back", "down", "out", "over", "up"):
            compound = first[0] + second[0]  # such as "backup" or "failover"
            first.append(compound)
            second.append(compound)
    return terms


def _any_of(term: _Term) -> str:
    alternatives = " OR ".join(f'"{spelling}"' for spelling in term)
    return f"({alternatives})"


@contextmanager
def _index(pages: Mapping[str, str]) -> Iterator[Connection]:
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
        for page, text in pages.items():
            for title, heading, body, opening in _sections(text):
                if (page, heading) != _SYNONYMS:
                    index.execute("INSERT INTO sections VALUES (?, ?, ?, ?, ?)", (page, title, heading, body, opening))
        yield index


def _named_sections(index: Connection, keywords: list[str]) -> Counter[int]:
    """Return points for the sections that the keywords name, which come first whatever their scores.

    A section gets one if its heading has the words, or has some and the page's title has the others. It gets a second one if
    the title has any of them.
    """
    all_words = " AND ".join(f'"{word}"' for word in keywords)
    any_word = _any_of(keywords)
    named = _bm25(index, f"{{title heading}}: ({all_words}) AND heading: {any_word}")
    in_title = _bm25(index, f"title: {any_word}")
    return Counter({section: 2 if section in in_title else 1 for section in named})


def _scores(
    index: Connection, terms: Sequence[_Term], phrases: Sequence[_Term], matches: Mapping[int, Match]
) -> dict[int, float]:
    """Return each match's score by row id.

    That is the sum for its terms and phrases, scaled by the share of the terms that it has, plus a part of its page's score.
    """
    totals: defaultdict[int, float] = defaultdict(float)
    page_totals: defaultdict[str, float] = defaultdict(float)
    terms_found: Counter[int] = Counter()
    for term in terms:
        best_on_page: defaultdict[str, float] = defaultdict(float)
        for section, score in _term_scores(index, term).items():
            totals[section] += score
            terms_found[section] += 1
            page = matches[section].page
            best_on_page[page] = max(score, best_on_page[page])
        for page, score in best_on_page.items():
            page_totals[page] += score
    for phrase in phrases:
        for section, score in _term_scores(index, phrase).items():
            totals[section] += _PHRASE_WEIGHT * score
    return {
        section: totals[section] * terms_found[section] / len(terms) + _SAME_PAGE_WEIGHT * page_totals[match.page]
        for section, match in matches.items()
    }


def _term_scores(index: Connection, term: _Term) -> dict[int, float]:
    """Return the score of each section that has ``term``, by its best spelling there.

    Rare terms count more. BM25 alone would make "message" important because the manual says "record", so its scores are
    normalised, and the query's own word is weighted by the rarity of all spellings together.
    """
    (section_count,) = index.execute("SELECT count(*) FROM sections").fetchone()
    scores: dict[int, float] = {}
    for spelling in term:
        found = _bm25(index, f'"{spelling}"')
        if not found:
            continue
        frequency = len(_bm25(index, _any_of(term)) if spelling == term[0] else found)
        scale = math.log(1 + section_count / frequency) / max(found.values())
        in_title = _bm25(index, f'title: "{spelling}"')
        in_heading = _bm25(index, f'heading: "{spelling}"')
        for section, relevance in found.items():
            headings = (section in in_title) + (section in in_heading)
            score = relevance * scale * (1 + _HEADING_WEIGHT * headings)
            scores[section] = max(score, scores.get(section, 0))
    return scores


def _bm25(index: Connection, expression: str) -> dict[int, float]:
    # SQLite negates the score. The arguments weight the columns.
    return dict(index.execute("SELECT rowid, -bm25(sections, 0, 4, 8, 1, 3) FROM sections(?)", [expression]))


def _matches(index: Connection, expression: str) -> dict[int, Match]:
    rows = index.execute("SELECT rowid, page, heading, highlight(sections, 3, ?, '') FROM sections(?)", [_MARK, expression])
    return {section: Match(page, heading, _context(body)) for section, page, heading, body in rows}


def _sections(text: str) -> Iterator[tuple[str, str, str, str]]:
    """Yield each section's page title, heading, plain text and opening paragraph. The text has one sentence or row per line."""
    sections: list[tuple[str, list[str]]] = []
    in_code = False
    for line in text.splitlines():
        in_code ^= line.startswith("```")
        if not sections or (not in_code and re.match("#+ ", line)):
            sections.append((_plain(line.lstrip("#")), []))
        else:
            sections[-1][1].append(line)
    for heading, lines in sections:
        markdown = "\n".join(lines).strip()
        body = "\n".join(filter(None, map(_plain, _BREAK.split(markdown))))
        yield sections[0][0], heading, body, _plain(_END_OF_OPENING.split(markdown)[0])


def _plain(markdown: str) -> str:
    return " ".join(_MARKUP.sub("", markdown).split())


def _context(body: str) -> str:
    """Return an excerpt of the line in ``body`` that has the most search terms. ``_MARK`` precedes each term in ``body``."""
    marked = max(body.split("\n"), key=lambda line: len(set(re.findall(f"{_MARK}\\w+", line.lower()))))
    line = marked.replace(_MARK, "")
    start = max(0, min(marked.find(_MARK) - _CONTEXT_CHARS // 3, len(line) - _CONTEXT_CHARS))
    end = start + _CONTEXT_CHARS
    return ("…" if start else "") + line[start:end] + ("…" if end < len(line) else "")
