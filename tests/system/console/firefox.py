"""Drives a headless Firefox through its built-in Marionette server, with the user actions of ``chromium.Browser``.

A message is its length, a colon and JSON (https://firefox-source-docs.mozilla.org/testing/marionette/Protocol.html).
"""

import base64
import json
import shutil
import socket
import subprocess

from tests.support.waiting import HANG_S, wait_for
from tests.system.console.chromium import Browser

FIREFOX = shutil.which("firefox-esr") or shutil.which("firefox")
_PREFERENCES = {
    "marionette.port": 0,
    "network.dns.disabled": True,  # so that it contacts nothing but the test's own addresses
    "fission.autostart": False,
    "browser.startup.page": 0,
    "browser.newtabpage.enabled": False,
    "nimbus.rollouts.enabled": False,
    "dom.ipc.processPrelaunch.enabled": False,
}
_KEYS = {"Enter": "\ue007", "Escape": "\ue00c", "Tab": "\ue004"}


class Firefox(Browser):
    def __init__(self, profile):
        self.errors = []
        self._number = 0
        lines = [f"user_pref({json.dumps(name)}, {json.dumps(value)});" for name, value in _PREFERENCES.items()]
        (profile / "user.js").write_text("\n".join(lines))
        command = [FIREFOX, "--headless", "--marionette", "--no-remote", "--profile", str(profile)]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._port_file = profile / "MarionetteActivePort"

    def __enter__(self):
        try:
            port = wait_for(lambda: self._port_file.exists() and self._port_file.read_text())
            with socket.create_connection(("127.0.0.1", int(port)), HANG_S) as connection:
                self._stream = connection.makefile("rwb")
            self._read()  # the greeting
            self.send("WebDriver:NewSession", acceptInsecureCerts=True)
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_):
        self._stream.close()
        self._stop()

    def _stop(self):
        self._process.terminate()
        self._process.wait()

    def _read(self):
        length = b"".join(iter(lambda: self._stream.read(1) or b":", b":"))
        assert length, "the browser exited"
        return json.loads(self._stream.read(int(length)))

    def send(self, method, **parameters):
        self._number += 1
        message = json.dumps([0, self._number, method, parameters]).encode()
        self._stream.write(b"%d:%b" % (len(message), message))
        self._stream.flush()
        _, _, error, result = self._read()
        if error:
            raise RuntimeError(f"{method}: {error['message']}")
        return result

    def open(self, url):
        self.send("WebDriver:Navigate", url=url)

    def evaluate(self, expression):
        return self.send("WebDriver:ExecuteScript", script=f"return ({expression})", args=[])["value"]

    def type(self, text):
        events = [{"type": kind, "value": character} for character in text for kind in ("keyDown", "keyUp")]
        self.send("WebDriver:PerformActions", actions=[{"type": "key", "id": "keyboard", "actions": events}])

    def press(self, key):
        self.type(_KEYS.get(key, key))

    def screenshot(self, path):
        path.write_bytes(base64.b64decode(self.send("WebDriver:TakeScreenshot", full=False)["value"]))
