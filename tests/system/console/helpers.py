"""Helpers for the browser tests: direct API requests, signing in and navigation."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

from tests.system.console.chromium import Browser

__all__ = ["Node", "findings", "go", "rows", "sign_in"]

TYPED = "application/vnd.ayder.records+ndjson"


class Node:
    """A client that calls the node's API directly, bypassing the console."""

    def __init__(self, url: str) -> None:
        self.url = url

    def call(self, method: str, path: str, body: object = None, kind: str = "") -> Any:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"Authorization": "Bearer dev", **({"Content-Type": kind} if kind else {})}
        request = urllib.request.Request(self.url + path, None if body is None else data, headers, method=method)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.load(answer)

    def produce(self, topic: str, *records: dict[str, Any]) -> None:
        self.call(
            "POST", f"/broker/topics/{topic}/produce-ndjson", b"\n".join(json.dumps(one).encode() for one in records), TYPED
        )


def sign_in(browser: Browser, node: Node, token: str = "dev") -> None:
    browser.open(node.url + "/")
    browser.fill("Token", token)
    browser.press("Enter")
    browser.until("!!document.querySelector('nav')")


def go(browser: Browser, place: str) -> None:
    browser.evaluate(f"void (location.hash = {json.dumps(place)})")


def visit(browser, place, text):
    browser.evaluate("document.querySelector('.view')?.replaceChildren()")
    go(browser, f"#/{place}")
    browser.until(f"document.querySelector('main').innerText.includes({json.dumps(text)})")


def rows(browser: Browser, selector: str) -> list[dict[str, str]]:
    """Wait for the table within an element to have rows, and return the text of their cells by column."""
    cells = "Object.fromEntries([...row.cells].map((cell) => [cell.dataset.title, cell.innerText.trim()]))"
    return list(browser.until(f"[...document.querySelectorAll('{selector} tbody tr')].map((row) => {cells})"))


def findings(browser: Browser) -> list[list[str]]:
    """Wait for the list at the top of the view of tasks, and return the label and the subject of each entry."""
    parts = "[...item.querySelectorAll('.badge, li > span > :first-child')].map((part) => part.innerText)"
    return list(browser.until(f"[...document.querySelectorAll('.findings li')].map((item) => {parts})"))
