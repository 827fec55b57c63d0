"""Drives a headless Chromium over its debugging pipe, without a driver program or package.

DevTools messages are NUL-terminated JSON on file descriptors 3 and 4 (https://chromedevtools.github.io/devtools-protocol).
The browser process ends with the context manager, and every wait has a deadline.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import select
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Self

from tests.support.waiting import HANG_S, wait_for

__all__ = ["CHROMIUM", "Browser"]

CHROMIUM: Final = next((path for name in ("chromium", "chromium-browser", "google-chrome") if (path := shutil.which(name))), None)
"""Path of the Chromium executable, or ``None`` if it is not installed."""
_UNUSED_FEATURES: Final = (
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,InitialWebUI,WebUIReloadButton,PreloadTopChromeWebUI,"
    "SpareRendererForSitePerProcess"
)
"""They start processes for each window, mostly for its toolbar, which use more CPU time than a typical test."""
_FLAGS: Final = (
    "--headless=new", "--remote-debugging-pipe", "--disable-gpu", "--disable-background-networking", "--disable-component-update",
    "--disable-sync", "--disable-extensions", "--no-first-run", "--hide-scrollbars", "--force-color-profile=srgb",
    f"--disable-features={_UNUSED_FEATURES}",
)  # fmt: skip
_KEYS: Final = {"Enter": (13, "\r"), "Escape": (27, ""), "Tab": (9, "")}
_WATCH_FOR_BAD_VALUES: Final = r"""
new MutationObserver((changes) => {
  for (const node of changes.flatMap((change) => [...change.addedNodes])) {
    const text = node.outerHTML ?? node.textContent ?? "";
    const at = text.search(/NaN|undefined|Infinity|Invalid Date|\[object |Console error/);
    if (at >= 0) console.error("shown:", text.slice(Math.max(0, at - 100), at + 200));
  }
}).observe(document, { childList: true, subtree: true });
"""
"""Logs an error as soon as the page shows a value that only a bug produces, even if it is replaced at once."""


class Browser:
    """A Chromium process that shows one page at a time."""

    def __init__(self, profile: Path, *, width: int = 1280, height: int = 900) -> None:
        assert CHROMIUM is not None
        self.errors: list[str] = []
        """Errors that the page logged: exceptions, Content Security Policy violations and failed requests."""
        self._responses: dict[int, dict[str, Any]] = {}
        self._number = 0
        self._received = b""
        self._session = self._visitor = ""
        to_child, self._to = os.pipe()
        self._from, from_child = os.pipe()

        def place_pipes() -> None:
            low, high = os.dup(to_child), os.dup(from_child)  # duplicate first, in case either is already 3 or 4
            os.dup2(low, 3)
            os.dup2(high, 4)

        flags = [
            *_FLAGS,
            f"--window-size={width},{height}",
            f"--user-data-dir={profile}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        self._process = subprocess.Popen(
            [CHROMIUM, *flags, "about:blank"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            close_fds=False, preexec_fn=place_pipes,
        )  # fmt: skip
        os.close(to_child)
        os.close(from_child)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._to)  # Chromium exits when the pipe closes
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        os.close(self._from)

    @contextlib.contextmanager
    def visitor(self) -> Iterator[Self]:
        """Open a page with no cookies, storage or cache, without the two-second cost of a new process."""
        self._visitor = self.send("Target.createBrowserContext")["browserContextId"]
        target = self.send("Target.createTarget", url="about:blank", browserContextId=self._visitor)["targetId"]
        self._session = self.send("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.errors.clear()
        for domain in ("Page", "Runtime", "Log"):
            self.send(f"{domain}.enable")
        self.send("Page.addScriptToEvaluateOnNewDocument", source=_WATCH_FOR_BAD_VALUES)
        try:
            yield self
        finally:
            self._session = ""
            self.send("Target.disposeBrowserContext", browserContextId=self._visitor)

    # -- the protocol -----------------------------------------------------------------------------------------------
    def send(self, method: str, **parameters: object) -> dict[str, Any]:
        """Call a DevTools method and return its result. Raise ``RuntimeError`` if the browser rejects it."""
        self._number += 1
        number = self._number
        session = {"sessionId": self._session} if self._session else {}
        message = json.dumps({"id": number, "method": method, "params": parameters, **session}).encode() + b"\0"
        while message:
            message = message[os.write(self._to, message) :]
        deadline = time.monotonic() + HANG_S
        while number not in self._responses:
            self._receive(deadline)
        response = self._responses.pop(number)
        if "error" in response:
            raise RuntimeError(f"{method}: {response['error']}")
        result: dict[str, Any] = response["result"]
        return result

    def _receive(self, deadline: float) -> None:
        """Wait for messages from the browser and process them."""
        ready, _, _ = select.select([self._from], [], [], max(0.0, deadline - time.monotonic()))
        assert ready, "the browser did not respond"
        data = os.read(self._from, 1 << 20)
        assert data, "the browser exited"
        *messages, self._received = (self._received + data).split(b"\0")
        for message in map(json.loads, messages):
            if "id" in message:
                self._responses[message["id"]] = message
            elif message["method"] == "Runtime.exceptionThrown":
                details = message["params"]["exceptionDetails"]
                self.errors.append(details.get("exception", {}).get("description") or details["text"])
            elif message["method"] == "Runtime.consoleAPICalled" and message["params"]["type"] == "error":
                self.errors.append(" ".join(str(argument.get("value")) for argument in message["params"]["args"]))
            elif message["method"] == "Log.entryAdded" and message["params"]["entry"]["level"] == "error":
                entry = message["params"]["entry"]
                self.errors.append(f"{entry['text']} {entry.get('url', '')}")

    # -- user actions -----------------------------------------------------------------------------------------------
    def open(self, url: str) -> None:
        """Navigate to a URL."""
        self.send("Page.navigate", url=url)

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression, awaiting it if it is a promise. Raise ``RuntimeError`` if it throws."""
        response = self.send("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in response:
            raise RuntimeError(response["exceptionDetails"].get("exception", {}).get("description", "an exception"))
        return response["result"].get("value")

    def until(self, expression: str) -> Any:
        """Poll an expression until it is truthy, and return its value."""
        return wait_for(
            lambda: self.evaluate(expression),
            lambda: f"timed out waiting for: {expression}\n{self.text()}\n{self.errors}",
            interval=0.05,  # each poll forces a layout
        )

    def text(self) -> str:
        """Return the page's visible text."""
        return str(self.evaluate("document.body.innerText"))

    def see(self, text: str) -> None:
        """Wait until the text is visible."""
        self.until(f"document.body?.innerText.includes({json.dumps(text)})")

    def click(self, selector: str, text: str = "") -> None:
        """Click the first visible matching element that contains the text, once nothing covers its centre.

        One script both finds and clicks the element, because the layout could shift before a mouse event arrived.
        If a link wraps, the centre of its first line counts, because that of the whole link may lie between two lines.
        """
        if selector.startswith("dialog"):
            self._wait_for_consequences()
        self.until(
            f"(() => {{ const one = [...document.querySelectorAll({json.dumps(selector)})]"
            f".find((one) => one.checkVisibility() && one.innerText.includes({json.dumps(text)}));"
            " if (!one || one.disabled) return false; one.scrollIntoView({block: 'center'});"
            " const [box] = one.getClientRects();"
            " const top = document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2);"
            " if (!one.contains(top)) return false; one.click(); return true; })()"
        )

    def _wait_for_consequences(self) -> None:
        """A dialog that is confirmed before it has listed them asks again."""
        self.until("!document.querySelector('dialog [aria-busy]')")

    def type(self, text: str) -> None:
        """Type into the focused element, replacing any selection."""
        self.send("Input.insertText", text=text)

    def press(self, key: str, *, control: bool = False, at_once: bool = False) -> None:
        """Press one key, given as a character or as a name in ``_KEYS``."""
        if key == "Enter" and not at_once:
            self._wait_for_consequences()
        code, text = _KEYS[key] if key in _KEYS else (ord(key.upper()), key)
        event = {"key": key, "windowsVirtualKeyCode": code, "modifiers": 2 if control else 0}
        self.send("Input.dispatchKeyEvent", type="keyDown", text="" if control else text, **event)
        self.send("Input.dispatchKeyEvent", type="keyUp", **event)

    def fill(self, label: str, text: str) -> None:
        """Replace the contents of the field with this label."""
        find = (
            "[...document.querySelectorAll('label')]"
            f".find((one) => one.checkVisibility() && one.innerText.startsWith({json.dumps(label)}))"
        )
        self.until(f"!!({find})")
        self.evaluate(f"(() => {{ const one = {find}.control; one.focus(); one.select?.(); }})()")
        self.type(text)

    def choose(self, label: str, value: str) -> None:
        """Select an option, by its value, in the drop-down list with this label, once the list has it."""
        self.until(
            "(() => { const list = [...document.querySelectorAll('label')]"
            f".find((label) => label.checkVisibility() && label.innerText.startsWith({json.dumps(label)}))?.control;"
            f" const option = [...list?.options ?? []].find((option) => option.value === {json.dumps(value)});"
            " if (!option) return false; list.value = option.value;"
            " return list.dispatchEvent(new Event('change', {bubbles: true})); })()"
        )

    def save_to(self, folder: Path) -> None:
        """Set the download directory."""
        self.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(folder), browserContextId=self._visitor)

    def screenshot(self, path: Path) -> None:
        """Save the viewport as a PNG file."""
        path.write_bytes(base64.b64decode(self.send("Page.captureScreenshot")["data"]))
