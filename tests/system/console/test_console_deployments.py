"""The console of a follower, behind nginx with TLS and a path prefix, while the cluster changes its leader or fails."""

import re

import pytest

from ayder.config.loading import token_hash
from tests.support.nginx import NAME, NGINX, make_certificate, running_nginx
from tests.support.ports import free_ports
from tests.support.waiting import HANG_S
from tests.system.cluster.local import Cluster
from tests.system.console.chromium import CHROMIUM
from tests.system.console.firefox import FIREFOX, Firefox
from tests.system.console.helpers import Node, rows, sign_in
from tests.system.console.inventory import BIG, CLUSTER_BUTTON, CONTROLS, EVERYTHING, PAGES, TOPIC, WAITING, Control
from tests.system.console.user import User

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("console deployments"),
    pytest.mark.skipif(CHROMIUM is None or not NGINX, reason="no chromium or no nginx on the path"),
]
PREFIX = "/tools/ayder"
PROXIED = "n1"
IS_RED = "document.body.dataset.health === 'bad'"


class Follower(Node):
    """The cluster's followers redirect by default, so every request has to ask to be forwarded, as the console's must."""

    def __init__(self, proxy_url, own_url):
        super().__init__(proxy_url)
        self._direct = Node(own_url)

    def call(self, method, path, body=None, kind=""):
        return self._direct.call(method, f"{path}{'&' if '?' in path else '?'}forward=1", body, kind)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("deployment")
    (port,) = free_ports(1)
    reader = f'{{name = "reader", sha256 = "{token_hash("reader")}", scopes = ["read:*"]}}'
    tokens = f'[{{name = "dev", sha256 = "{token_hash("dev")}"}}, {reader}]'
    with Cluster(folder, auth__tokens=tokens) as cluster:
        cluster.start()
        cluster.wait_founded()
        # The rewrite starts from the original URI, so that percent-encoded keys pass unchanged.
        server = f"""server {{
            listen 127.0.0.1:{port} ssl;
            ssl_certificate {make_certificate(folder)};
            ssl_certificate_key {folder}/{NAME}.key;
            location / {{ return 418; }}
            location {PREFIX}/ {{
                rewrite ^ $request_uri;
                rewrite ^{PREFIX}(/.*) $1 break;
                proxy_pass http://127.0.0.1:{cluster.client_ports[PROXIED]}$uri;
                proxy_http_version 1.1;
                proxy_set_header Host $http_host;
            }}
        }}"""
        with running_nginx(folder, server, port):
            yield cluster, Follower(f"https://127.0.0.1:{port}{PREFIX}", f"http://127.0.0.1:{cluster.client_ports[PROXIED]}")


@pytest.fixture
def cluster(deployment):
    """The cluster, whose leader is not the node behind the proxy."""
    cluster, _ = deployment
    cluster.make_leader("n2", HANG_S)
    cluster.wait_agreed()
    return cluster


@pytest.fixture
def user(browser, deployment, cluster):
    browser.send("Security.setIgnoreCertificateErrors", ignore=True)
    user = User(browser, deployment[1])
    browser.see(f"{PROXIED} · follower")
    yield user
    browser.open("about:blank")


def test_every_page_opens(user):
    user.given(EVERYTHING)
    for page, text in PAGES.items():
        user.open(page, text)


@pytest.mark.soak
@pytest.mark.skipif(FIREFOX is None, reason="no firefox on the path")
def test_every_page_opens_and_forms_save_in_firefox(deployment, cluster, tmp_path):
    with Firefox(tmp_path) as firefox:
        user = User(firefox, deployment[1], records_writes=False)
        user.given(EVERYTHING)
        for page, text in PAGES.items():
            user.open(page, text)
            assert not re.search(rf"NaN|undefined|Console error|has not loaded|{BIG - 1}", firefox.text()), page

        user.open("keys/@/k", "Expires")
        firefox.fill("Value", "new")
        firefox.click("button", "Save")
        firefox.see("was saved")
        assert user.read("/kv/@/k")["value"] == "bmV3"

        user.open("groups/@", "High watermark")
        firefox.click("summary", "Reset offsets")
        firefox.click("button", "Reset")
        user.confirm("2 finished jobs will run again")
        user.see("Reset @ to earliest")

        user.open("topics/@", "2 records")
        firefox.fill("Contains", "nothing")
        firefox.press("Enter")
        user.see("0 records found in 2 scanned")


def test_a_follower_that_hangs_turns_red_without_the_scope_admin(browser, deployment, cluster):
    browser.send("Security.setIgnoreCertificateErrors", ignore=True)
    sign_in(browser, deployment[1], "reader")
    browser.see("All 3 nodes are healthy")
    cluster.pause("n3")
    try:
        browser.until(IS_RED)
        browser.see("n3 is unreachable")
        browser.see("2 of 3 voters healthy")
        assert browser.evaluate("document.querySelector('.node.bad strong').innerText") == "n3"
    finally:
        cluster.resume("n3")
    browser.see("All 3 nodes are healthy")
    browser.open("about:blank")


@pytest.mark.parametrize("share", [slice(None, None, 5), pytest.param(slice(None), marks=pytest.mark.soak)], ids=["some", "all"])
def test_the_controls_work(user, share):
    for entry in CONTROLS[share]:
        control = user.approach(entry)
        user.fill_in(control)
        user.use(control)
        user.check_stored(control)


def test_a_draft_and_live_outlast_a_change_of_leader(user, browser, cluster):
    control = user.approach(Control("Produce", "topics/@/produce", TOPIC, ("/broker/topics/@/records", {"count": 3})))
    browser.fill("Value", "during the change")
    user.fake(nextWrite="lost")
    user.use(control)
    cluster.make_leader("n3", HANG_S)
    cluster.wait_agreed()
    user.use(control)
    user.see("the earlier attempt")
    user.check_stored(control)

    user.open("topics/@?live=1", "Live: 3 records")
    cluster.kill("n3")
    produce = f"/broker/topics/{user.name}/produce?idempotency_key=after"
    assert cluster.call_until_done("POST", produce, b"after the change").status == 200
    user.see("Live: 4 records")
    browser.until("!document.querySelector('.outdated > *')")
    cluster.start("n3")
    user.expect_errors("status of 50")


def test_a_leader_that_hangs_turns_red(user, browser, cluster):
    user.open("cluster", "Lag is the number of log entries")
    browser.click("tbody tr:first-child button", CLUSTER_BUTTON)
    user.confirm("Writes pause")
    browser.see(f"{PROXIED} · leader")
    assert len(user.finish()) == 1

    cluster.pause(PROXIED)
    try:
        browser.until(IS_RED)
        user.sees_in_window(".outdated", "has not been updated since")
        own_row = rows(browser, "main")[0]
        assert (own_row["State"], own_row["Role"]) == ("unreachable", "\N{EN DASH}")
        assert "leader" not in browser.evaluate("document.querySelector('header').innerText")
    finally:
        cluster.resume(PROXIED)
    browser.until(f"!({IS_RED}) && !document.querySelector('.outdated > *')")
    user.expect_errors("status of 50")


def test_pages_recover_from_a_lost_quorum_and_a_stopped_node(user, browser, cluster):
    user.given(WAITING)
    cluster.kill("n2", "n3")
    user.open("overview", "No leader")
    user.see("not ready · this node", ".node.bad")
    user.open("queues/@/@", "This page has not loaded")
    cluster.start("n2", "n3")
    user.see("0 : 1")

    cluster.kill(PROXIED)  # nginx then answers with its own error page
    browser.see("This node is not responding")
    cluster.start(PROXIED)
    browser.until("!document.querySelector('.outdated > *')")
    user.expect_errors("status of 50")
