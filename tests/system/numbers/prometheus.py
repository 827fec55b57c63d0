"""A real Prometheus server that evaluates the dashboard's queries."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
from string import Template
from urllib.parse import urlencode

from tests.support.ports import free_ports
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.deploy_files import DEPLOY
from tests.system.numbers.metrics_cache import cached_metrics

PROMETHEUS = shutil.which("prometheus")
_DASHBOARD = json.loads((DEPLOY / "grafana" / "dashboards" / "ayder.json").read_text())
PANELS = {panel["title"]: panel["targets"] for panel in _DASHBOARD["panels"] if panel["type"] != "row"}
_VARIABLES = {"job": "ayder", "cluster": "shop", "namespace": ".*", "instance": ".*", "topic": ".*", "__rate_interval": "10m"}


class Prometheus:
    def __init__(self, port):
        self._client = Blocking(port)

    def is_ready(self):
        with contextlib.suppress(OSError):
            return self._client.request("GET", "/-/ready").status == 200

    def query(self, expression):
        """Return the (labels, value) of each series."""
        result = self._client.get("/api/v1/query?" + urlencode({"query": expression}))["data"]["result"]
        return [(series["metric"], float(series["value"][1])) for series in result]

    def panel(self, title, *, totals=True):
        """Return a panel's non-zero values by legend. With ``totals``, a rate is replaced by its counter, which is exact."""
        values = {}
        for target in PANELS[title]:
            expression = re.sub(r"rate\(([^()]*)\[\$__rate_interval\]\)", r"\1", target["expr"]) if totals else target["expr"]
            legend = target["legendFormat"].replace("{{", "{").replace("}}", "}")
            for labels, value in self.query(Template(expression).substitute(_VARIABLES)):
                assert legend.format(**labels) not in values, f"{title} has two lines with one legend"
                values[legend.format(**labels)] = value
        return {legend: value for legend, value in values.items() if value > 0}


@contextlib.contextmanager
def scraping(directory, ports):
    """Scrape the nodes as the cluster ``shop``. Prometheus itself and a second cluster are there for the dashboard to ignore."""
    with contextlib.ExitStack() as stack:
        cache_ports = {name: stack.enter_context(cached_metrics(port)) for name, port in ports.items()}
        yield stack.enter_context(_server(directory, cache_ports))


def _server(directory, ports):
    (port,) = free_ports(1)

    def target(port, **labels):
        return {"targets": [f"127.0.0.1:{port}"], "labels": labels}

    nodes = [target(node_port, cluster="shop", instance=name) for name, node_port in ports.items()]
    jobs = [
        {"job_name": "ayder", "static_configs": [*nodes, target(ports["n1"], cluster="other", instance="n2")]},
        {"job_name": "prometheus", "static_configs": [target(port, cluster="shop")]},
    ]
    return running_prometheus(directory, jobs, port)


@contextlib.contextmanager
def running_prometheus(directory, jobs, port=None):
    port = port or free_ports(1)[0]
    (directory / "prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}))
    command = [PROMETHEUS, "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{port}"]
    with (directory / "prometheus.log").open("w") as log, subprocess.Popen(command, cwd=directory, stderr=log) as process:
        try:
            prometheus = Prometheus(port)
            wait_for(prometheus.is_ready, "Prometheus does not start")
            yield prometheus
        finally:
            process.kill()
