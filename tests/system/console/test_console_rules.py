"""The console's five rules, each checked on every page or control of ``inventory.py``."""

import dataclasses
import json
import re
import urllib.parse
from pathlib import Path

import pytest

from tests.system.console.chromium import CHROMIUM
from tests.system.console.inventory import (
    BIG,
    CHANGED,
    CLUSTER_BUTTON,
    CONTROLS,
    EVERYTHING,
    PAGES,
    READING_BUTTONS,
    STATIC_PAGES,
    TEXT,
)
from tests.system.console.user import User

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("console rules"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
SCRIPTS = {path.name: path.read_text() for path in (Path(__file__).parents[3] / "ayder" / "console").rglob("*.js")}


@pytest.fixture
def user(browser, node):
    return User(browser, node)


def test_the_inventory_has_every_page_and_button(user, browser):
    """A view is a function that takes a route's ``page``. Chromium's coverage says which of them the pages have called."""
    browser.send("Profiler.enable")
    browser.send("Profiler.startPreciseCoverage", callCount=True)
    browser.evaluate("window.isOld = true")
    browser.send("Page.reload")
    browser.until("!window.isOld && !!document.querySelector('nav')")
    user.given(EVERYTHING)
    buttons = set()
    for page, text in PAGES.items():
        user.open(page, text)
        buttons.update(browser.evaluate("[...document.querySelectorAll('button.action')].map((button) => button.textContent)"))
    called = {
        (script["url"].rpartition("/")[2], function["functionName"])
        for script in browser.send("Profiler.takePreciseCoverage")["result"]
        for function in script["functions"]
        if function["ranges"][0]["count"]
    }

    declaration = r"(?:function |const )(\w+)(?: = (?:async )?)?\((?:\{ page\b|route\))"
    views = {(name, view) for name, text in SCRIPTS.items() for view in re.findall(declaration, text)}
    assert len(views) > 20
    assert views - called == set()
    links = browser.evaluate("[...document.querySelectorAll('nav a')].map((link) => link.hash.slice(2))")
    assert set(links) == {re.split(r"[/?]", page)[0] for page in PAGES}
    assert buttons - READING_BUTTONS - {control.button for control in CONTROLS} == set()


def test_only_the_shared_code_sends_requests_and_handles_forms():
    def users_of(pattern):
        return {name for name, text in SCRIPTS.items() if re.search(pattern, text)}

    assert users_of(r"\bfetch\(") == {"api.js"}
    assert users_of(r'type: "submit"|showModal|\bconfirm\("') == {"actions.js"}
    assert users_of(r"\bsetInterval\(") == set()


def test_a_form_writes_only_what_its_user_changed(user):
    sites = set()
    for entry in CONTROLS:
        control = user.approach(entry)
        if control.edits:
            user.press(control)
            user.see("Nothing has been edited")
        user.fill_in(control)
        writes = user.use(control)
        user.check_stored(control)
        assert not control.guard or control.guard in writes[0]["query"], control
        sites.update(write["site"] for write in writes)

    in_source = {
        f"{name}:{number}"
        for name, text in SCRIPTS.items()
        for number, line in enumerate(text.splitlines(), 1)
        if re.search(r"(?<!function )\bwrite\(", line) and CLUSTER_BUTTON not in text
    }
    assert in_source - sites == set(), "CONTROLS lacks the controls that make these writes"


def test_values_pass_unchanged(user, browser):
    user.given(EVERYTHING)
    for page, text in PAGES.items():
        user.open(page, text)
        shown = browser.evaluate("[document.body.textContent, ...[...document.querySelectorAll('textarea')].map((a) => a.value)]")
        assert not re.search(rf"{BIG - 1}|9\.007\d*e", " ".join(shown)), page

    fractions = "[...document.querySelectorAll('main input[step=any]')].filter((input) => input.form === pressed.form)"
    for entry in (control for control in CONTROLS if control.typed):
        control = user.approach(entry)
        user.fill_in(control)
        user.find(control)
        for at in range(browser.evaluate(f"{fractions}.length")):
            before = browser.evaluate(f"(window.input = {fractions}[{at}]).value")
            browser.evaluate("input.value = '1e-10'")
            user.press(control)
            browser.until("!input.validity.valid || pressed.form.innerText.includes('it would count as 0')")
            assert user.finish() == [], control
            browser.evaluate(f"input.value = {json.dumps(before)}")

        (write,) = user.use(control)
        sent = urllib.parse.unquote(write["path"]) + write["body"]
        if TEXT in control.typed.values():
            assert TEXT in sent or json.dumps(TEXT, ensure_ascii=False) in sent, control
        user.check_stored(control)


def test_a_page_is_current_or_says_that_it_is_not(user, browser):
    def recover(text):
        user.fake(failsReads=False)
        user.refresh()
        browser.until("!document.querySelector('.outdated > *')")
        user.see(text)

    user.given(EVERYTHING)
    for page, text in PAGES.items():
        if page.startswith(STATIC_PAGES):
            continue
        user.open("manual", "OpenAPI")
        user.fake(failsReads=True)
        user.open(page)
        user.sees_in_window(".outdated", "This page has not loaded")
        recover(text)

        user.fake(failsReads=True)
        user.refresh()
        browser.evaluate("scrollTo(0, document.body.scrollHeight)")
        user.sees_in_window(".outdated", "faked refusal")
        assert browser.evaluate("!!document.querySelector('.stale')"), page
        recover(text)


def test_consequences_come_first_and_each_action_happens_once(user, browser):
    """A second click comes at once, after the response, and on whichever button has then taken the first one's place."""
    press_again = "pressed.click(); pressed.form?.requestSubmit()"
    second_click = (
        "document.elementFromPoint(...spot)?.closest('button')"
        "?.dispatchEvent(new MouseEvent('click', { detail: 2, bubbles: true, cancelable: true }))"
    )
    for entry in CONTROLS:
        control = user.approach(entry)
        user.fill_in(control)
        user.press(control)
        if control.asks:
            user.see(control.asks[0], "dialog")
            browser.press("Escape")
            assert user.finish() == [], control
            user.press(control)
        browser.evaluate(f"{press_again}; {second_click}")
        for text in control.asks:
            user.confirm(text)
        browser.until("network.writes.length && network.writes.every((write) => write.hasEnded)")
        browser.evaluate(press_again)
        writes = user.finish()
        browser.evaluate(second_click)

        assert len(writes + user.finish()) == 1 + control.is_forced, control
        assert control.asks or writes[0]["method"] != "DELETE" or control.button == "Set schema", control
        assert all(write["key"] or "cas" in write["query"] for write in writes), control
        user.check_stored(control)


def test_saved_means_that_it_took_effect_and_every_warning_is_shown(user, browser):
    successes = "document.querySelectorAll('.notice.done, .message:not(.lasting)')"
    for entry in CONTROLS:
        control = user.approach(entry)
        if control.is_forced:
            continue  # its first write is refused anyway, and other controls have its code
        browser.evaluate(f"{successes}.forEach((element) => element.remove())")
        user.fill_in(control)
        user.fake(nextWrite="refused")
        user.use(control)
        control = dataclasses.replace(control, asks=[text for text in control.asks if text != CHANGED], meanwhile=[])
        user.sees_in_window(".notice.failed", "faked refusal")
        if control.edits:
            user.fake(nextWrite="ignored")
            user.use(control)
            user.sees_in_window(".message.warning", " is now ")
            user.fill_in(control)
        user.fake(nextWrite="warned")
        user.use(control)
        for warning in ("a faked warning", "another faked warning"):
            user.sees_in_window(".message.warning, .notice.forbidden", warning)
        assert browser.evaluate(f"{successes}.length") == 0, control
        user.check_stored(control)
