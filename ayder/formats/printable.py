"""Escape line breaks, control characters and bidirectional marks, so that text can be shown safely on one line."""

from __future__ import annotations


def printable(text: str) -> str:
    r"""Return ``text`` with unprintable characters replaced by Python escapes such as ``\n`` or ``\x1b``."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)
