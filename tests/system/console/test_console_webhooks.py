"""Browser test of the console's webhook view."""

from __future__ import annotations

import pytest

from tests.http.webhooks.hooks import SECRET, inline, secret_file, signed
from tests.support.ports import free_ports
from tests.support.server import Server
from tests.system.chaos.http_client import Blocking
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import Node, sign_in

pytestmark = [pytest.mark.soak, pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path")]


def test_the_view_shows_counts_and_the_last_error(browser, tmp_path):
    files, url = [secret_file(tmp_path, "secret", SECRET)], f"http://127.0.0.1:{free_ports(1)[0]}"
    inbound = inline(name="shop", topic="t", scheme="standard", secret_files=files)
    outbound = inline(topic="t", group="billing", url=f"{url}/hidden", secret_files=files)
    with Server(tmp_path, auth__insecure_dev="true", webhooks__in=inbound, webhooks__out=outbound) as server:
        server.start()
        for body in (b"[1]", b"[2]"):
            Blocking(server.port).request("POST", "/hooks/shop", body, headers=signed("m", b"[1]"))
        sign_in(browser, Node(server.url))
        browser.click("nav a", "Webhooks")
        for text in ("/hooks/shop", "1 bad_signature", "billing", url, "the request failed"):
            browser.see(text)
        assert "hidden" not in browser.evaluate("document.body.innerText")
        browser.open("about:blank")
