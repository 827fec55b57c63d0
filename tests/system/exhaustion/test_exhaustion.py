"""Every resource that can run out has a warning before its limit, and a way out while clients keep retrying."""

import json
import shutil
from contextlib import ExitStack
from functools import partial

import pytest

from ayder.model.resources import Resource
from tests.cli.conftest import cli  # noqa: F401 - a fixture
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.deploy_files import DEPLOY, ROOT, run
from tests.system.exhaustion.harness import Retrier, Site
from tests.system.exhaustion.rows import ROWS


def test_every_resource_has_a_row_here_and_in_the_manual():
    assert {row.resource for row in ROWS} == set(Resource)
    manual = (ROOT / "docs/operations/monitoring.md").read_text()
    assert [resource for resource in Resource if f"`{resource}`" not in manual] == []


@pytest.mark.slow
@pytest.mark.parametrize("row_class", ROWS)
def test_a_limit_has_a_warning_and_a_way_out(row_class, tmp_path, cli):  # noqa: F811
    with ExitStack() as on_exit, Cluster(tmp_path, logging__level="info", **row_class.settings) as cluster:
        site = Site(cluster, tmp_path, cli, on_exit)
        row = row_class(site)
        cluster.startup_code = dict.fromkeys(cluster.names, row.startup_code)
        cluster.start()
        cluster.wait_founded()
        client = site.client()
        client.topic("witness").create(1)
        client.topic("witness").send({"number": -1})
        assert row.resource is Resource.MEMORY or site.ratio(row.resource) < 0.5
        row.prepare(client)
        first_term = site.term()

        application = Retrier(partial(row.write, site.client(timeout=1)))
        approach_limit(site, row, application)

        topic = site.client(timeout=1).topic("witness")
        with Retrier(lambda number: topic.send({"number": number}), pause_s=0.2) as witness, application:
            message = reach_limit(site, row, application)
            application.stop_at = application.acknowledged + 1
            row.follow(message)
            witness.stop_at = witness.acknowledged + 1
            wait_for(lambda: application.acknowledged >= application.stop_at, lambda: application.rejections[-1])
            wait_for(lambda: witness.acknowledged >= witness.stop_at, lambda: witness.rejections[-1:])
        wait_for(lambda: site.run("ayder status").code == 0, lambda: site.run("ayder status").out, interval=0.5)

        assert set(row.stored(client)) >= set(map(str, range(application.acknowledged)))
        witnessed = {json.loads(record.text)["number"] for record in client.topic("witness").read()}
        assert witnessed >= set(range(witness.acknowledged))
        assert site.term() - first_term <= row.max_elections
        assert cluster.running == list(cluster.names)


def approach_limit(site, row, application):
    """Write until the resource is nearly used up. The alert and the doctor must warn, but not ``/ready``."""
    while row.settled_ratio() < row.near_ratio:
        for _ in range(row.writes_per_scrape):
            application.attempt()
        assert application.rejections == []
    assert site.warnings() == []

    follower = next(name for name in site.cluster.names if name != site.cluster.wait_leader())
    findings = site.cli("doctor", "--json", "-s", site.cluster.advertised_url(follower)).documents
    (finding,) = [
        finding for finding in findings if finding["text"].startswith(f"{row.resource}: ") and finding["subject"] == "resources"
    ]
    assert finding["state"] == "warning"
    if shutil.which("promtool"):
        check_alert(site, row)


def check_alert(site, row):
    """Check that the row's alert fires if the leader's metrics stay as they are."""
    names = (f'ayder_limit_use_ratio{{resource="{row.resource}"}}', "ayder_kv_fill_ratio")
    samples = [line.split() for line in site.metrics().decode().splitlines() if line.startswith(names)]
    firing = f'count(ALERTS{{alertname="{row.alert}",alertstate="firing"}})'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"{float(value):f}x6"} for name, value in samples],
        "promql_expr_test": [{"expr": firing, "eval_time": "6m", "exp_samples": [{"labels": "{}", "value": 1}]}],
    }
    path = site.directory / "alerts-test.json"
    path.write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": [test]}))
    done = run("promtool", "test", "rules", str(path))
    assert done.returncode == 0, done.stdout + done.stderr


def reach_limit(site, row, application):
    """Wait until one write has been rejected several times, check how that is reported, and return the error's message."""
    wait_for(lambda: application.rejections_in_a_row >= 3)
    error = application.rejections[-1]
    assert error.code == row.code
    assert row.cause in error.message
    wait_for(lambda: row.cause in " ".join(site.warnings()), site.warnings)
    assert site.run("ayder status").code == 1
    assert 0.88 <= site.ratio(row.resource) <= 1.1
    return error.message
