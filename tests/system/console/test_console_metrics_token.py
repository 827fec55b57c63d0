"""The console at a node whose metrics need a token."""

import pytest

from tests.support.in_process import scoped_tokens
from tests.support.server import Server
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import Node, sign_in, visit

pytestmark = [pytest.mark.soak, pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path")]


def start(server, tmp_path, monkeypatch, settings):
    (tmp_path / "ayder.toml").write_text(settings)
    monkeypatch.setenv("AYDER_CONFIG", str(tmp_path / "ayder.toml"))
    node = Node(server.start())
    for topic in ("news", "payroll"):
        node.produce(topic, {"value": "x"})
    return node


def test_a_visitor_without_a_token_gets_no_made_up_figures(browser, tmp_path, monkeypatch):
    with Server(tmp_path) as server:
        node = start(server, tmp_path, monkeypatch, 'auth.anonymous_scopes = ["read:news"]\n' + scoped_tokens())
        browser.open(node.url + "/")
        browser.see("The node is healthy")
        browser.see("need a token")
        assert "Payload size" not in browser.text()
        visit(browser, "topics", "news")
        assert "payroll" not in browser.text()
        browser.open("about:blank")


def test_a_team_sees_the_totals_until_its_token_is_removed(browser, tmp_path, monkeypatch):
    with Server(tmp_path) as server:
        node = start(server, tmp_path, monkeypatch, scoped_tokens(team="read:news"))
        sign_in(browser, node, "team")
        browser.see("Payload size")
        (tmp_path / "ayder.toml").write_text(scoped_tokens())
        browser.until("!!document.querySelector('main.sign')")
        browser.open("about:blank")
