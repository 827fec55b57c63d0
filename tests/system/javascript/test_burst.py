"""A burst of publishes on three nodes with TLS and a remote address's limit on connections."""

from contextlib import ExitStack

import pytest

from tests.support.soak import short_and_long
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import installed, run
from tests.system.shop.deployment import REMOTE_LIMIT, Cluster

pytestmark = pytest.mark.slow

PROGRAM = """
    import tls from "node:tls";
    import { connect } from "ayder";

    const open = new Map();
    let mostOpen = 0;
    const connectSocket = tls.connect;
    tls.connect = (options) => {
      const count = (change) => open.set(options.port, (open.get(options.port) ?? 0) + change);
      mostOpen = Math.max(mostOpen, ...count(1).values());
      return connectSocket(options).once("close", () => count(-1));
    };

    const bus = connect();
    const publish = (_, row) => bus.publish("rows", { row }, { partition: 0 });
    const receipts = await Promise.all(Array.from({ length: Number(process.env.COUNT) }, publish));
    const offsets = new Set(receipts.map(({ offset }) => Number(offset)));
    console.log(offsets.size, Math.max(...offsets), mostOpen);
"""


@short_and_long("count", 1000, 10_000)
def test_a_burst_is_stored_once_over_few_connections(tmp_path, count):
    installed("node")
    with ExitStack() as closing:
        cluster = Cluster(tmp_path, closing, {"producer": ["produce:rows"]})
        cluster.start()
        variables = {
            "AYDER_URL": ",".join(cluster.urls),
            "AYDER_TOKEN": cluster.tokens["producer"],
            "NODE_EXTRA_CA_CERTS": str(cluster.ca_file),
            "COUNT": str(count),
        }
        output = run("node", "--input-type=module", "--eval", PROGRAM, cwd=ROOT, **variables)
    stored, last_offset, connections = map(int, output.split())
    assert stored == count
    assert last_offset == count - 1
    assert 0 < connections < REMOTE_LIMIT
