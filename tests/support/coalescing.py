"""Measures how many of a running node's produce requests are coalesced."""

import contextlib
import urllib.request

from tests.http.scrapes import only, parse

SUCCESSES = (("route", "/broker/topics/{topic}/produce"), ("status", "200"))


@contextlib.contextmanager
def coalesced_share(url, token="dev", tls=None):
    """Yield a function that returns, after the block, the share of the requests within it."""

    def counts():
        scrape = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(scrape, timeout=60, context=tls) as response:
            series = parse(response.read())
        return only(series, "ayder_http_coalesced_produces_total"), series["ayder_http_route_requests_total"].get(SUCCESSES, 0)

    coalesced_before, all_before = counts()
    yield lambda: (coalesced_after - coalesced_before) / (all_after - all_before)
    coalesced_after, all_after = counts()
