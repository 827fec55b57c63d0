"""A user who opens the pages and uses the controls of ``inventory.py``, in a browser whose writes are recorded."""

import dataclasses
import itertools
import json
import urllib.error
from pathlib import Path

from tests.support.waiting import wait_for
from tests.system.console.helpers import go, sign_in

_numbers = itertools.count(1)
_IS_IDLE = "(network.endDoubleClicks(), !document.querySelector('button.held, dialog'))"
_LOADING_TABLE = ".table-frame:not(:has(td)):has(> .quiet[hidden])"
"""Its rows will move whatever is below it, perhaps out of the window."""


def named(value, name):
    """Replace ``@`` with a name, throughout a value."""
    if isinstance(value, str):
        return value.replace("@", name)
    if isinstance(value, dict):
        return {named(key, name): named(item, name) for key, item in value.items()}
    return type(value)(named(item, name) for item in value) if isinstance(value, list | tuple) else value


def part_of(actual, expected):
    """Return ``actual`` without the fields that ``expected`` does not mention."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return {key: part_of(actual.get(key), item) for key, item in expected.items()}
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return [part_of(*pair) for pair in zip(actual, expected, strict=True)]
    return actual


class User:
    def __init__(self, browser, node, token="dev", *, records_writes=True):
        self.browser = browser
        self.node = node
        self.name = ""
        if records_writes:  # only in Chromium
            browser.send("Page.addScriptToEvaluateOnNewDocument", source=Path(__file__).with_name("network.js").read_text())
        sign_in(browser, node, token)

    def given(self, requests):
        """Choose a new name, and prepare the node."""
        self.name = f"n{next(_numbers):03}x"
        self.send(requests)

    def send(self, requests):
        response = {}
        for method, path, body in named(requests, self.name):
            if method == "UNTIL":
                wait_for(lambda path=path, body=body: part_of(self.read(path), body) == body)
                continue
            if isinstance(body, dict) and "receipts" in body:
                body["receipts"] = [job["receipt"] for job in response["messages"]]
            response = self.node.call(method, path, body)

    def read(self, path):
        """Return the node's response, or its status if that is an error."""
        try:
            return self.node.call("GET", named(path, self.name))
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def open(self, page, text=""):
        self.browser.evaluate("document.querySelector('.view')?.remove()")
        place = f"#/{named(page, self.name)}"
        if self.browser.evaluate("location.hash") == place:
            self.browser.evaluate("dispatchEvent(new Event('hashchange'))")
        go(self.browser, place)
        self.browser.until("!!document.querySelector('.view')")
        if text:
            self.see(text)

    def see(self, text, within="main"):
        self.browser.until(f"document.querySelector('{within}')?.innerText.includes({json.dumps(named(text, self.name))})")

    def refresh(self):
        """Spare the wait for the next poll."""
        self.browser.evaluate("import('./shared/polling.js').then((polling) => polling.refreshNow())")

    def approach(self, control):
        """Prepare a control, and open its page and its form. Return it with the name filled in."""
        self.given(control.given)
        control = type(control)(**named(dataclasses.asdict(control), self.name))
        self.open(control.page)
        if control.sheet:
            self.browser.click("summary", control.sheet)
        self.browser.until(f"!!{self._button(control)}")
        self.browser.until(f"![...document.querySelectorAll('{_LOADING_TABLE}')].some((table) => table.checkVisibility())")
        self.browser.evaluate("network.writes = []")
        return control

    def fill_in(self, control):
        for label, value in control.chosen.items():
            if value == "off":
                self.browser.click("label.switch", label)
            else:
                self.browser.choose(label, value)
        for label, text in control.typed.items():
            self.browser.fill(label, text)
        if control.ticks:
            self.browser.click("input[aria-label='Select job 0 : 0']")
        self.browser.until(f"{self._button(control)}.form?.checkValidity() ?? true")  # a form may still be loading
        self.send(control.meanwhile)

    def _button(self, control):
        return (
            f"[...document.querySelectorAll('{control.within} button.action')]"
            f".find((button) => button.checkVisibility() && button.textContent === {json.dumps(control.button)})"
        )

    def find(self, control, then="true"):
        """Wait for a control's button to be enabled. It is then ``window.pressed``, and its centre is ``window.spot``."""
        self.browser.until(
            f"(() => {{ window.pressed = {self._button(control)}; if (!pressed?.matches(':enabled')) return false;"
            " pressed.scrollIntoView({block: 'center'}); const { x, y, width, height } = pressed.getBoundingClientRect();"
            f" window.spot = [x + width / 2, y + height / 2]; return {then}; }})()"
        )

    def press(self, control):
        self.find(control, "pressed.click(), true")

    def confirm(self, text):
        self.see(text, "dialog")
        if name := self.browser.evaluate("document.querySelector('dialog .field code')?.textContent"):
            self.browser.fill("Type ", name)
        self.browser.evaluate("void (window.asked = document.querySelector('dialog'))")
        self.browser.click("dialog button.danger")
        self.browser.until("!asked.isConnected")

    def use(self, control):
        """Press the button and confirm, and return the writes once the action has ended."""
        self.press(control)
        for text in control.asks:
            self.confirm(text)
        return self.finish()

    def finish(self):
        self.browser.until(f"{_IS_IDLE} && network.writes.every((write) => write.hasEnded)")
        return self.browser.evaluate("network.writes.splice(0)")

    def check_stored(self, control):
        path, expected = control.stored
        assert part_of(self.read(path), expected) == expected, f"{control}\n{self.browser.text()}"

    def fake(self, **settings):
        """Change the settings of ``network.js``."""
        self.browser.evaluate(f"void Object.assign(network, {json.dumps(settings)})")

    def sees_in_window(self, selector, text):
        """Wait for an element with the text to lie within the window, with nothing in front of it."""
        self.browser.until(
            f"[...document.querySelectorAll('{selector}')].some((element) => {{"
            " const { x, y, width, height } = element.getBoundingClientRect();"
            f" return element.innerText.includes({json.dumps(text)})"
            " && element.contains(document.elementFromPoint(x + width / 2, y + height / 2)); })"
        )

    def expect_errors(self, pattern):
        """Forget the failed requests that the browser has logged, if they contain this text."""
        self.browser.evaluate("0")
        self.browser.errors[:] = [error for error in self.browser.errors if pattern not in error]
