"""The examples in docs/operations/ run in order on fake machines with real nodes, and produce the output shown.

The sections that ``test_cluster_life.py`` follows are left out. An example that must succeed at the first attempt can have a
precondition. A line that begins with ``export`` also applies to the later examples of its page.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.nginx import NAME, NGINX, make_certificate, running_nginx
from tests.support.ports import free_ports
from tests.support.server import SMALL
from tests.system.chaos.http_client import Blocking
from tests.system.deploy_files import DEPLOY
from tests.system.docs import incidents
from tests.system.docs.consumer_problems import with_consumer_problems
from tests.system.docs.incidents import prepare, require_openssl
from tests.system.docs.kubectl import Kubectl
from tests.system.docs.machines import TOKEN, Machines
from tests.system.docs.pages import text_of
from tests.system.docs.queue_problems import create_queue_problems
from tests.system.docs.runbooks import IN_THE_LIFE_TEST, check_example, examples_by_section
from tests.system.docs.task_problems import with_task_problems

pytestmark = pytest.mark.slow


# -- the initial state for each page --
def alone(machines: Machines) -> None:
    """Start a standalone node, on whose machine the commands run."""
    machines.here = "node-1"
    machines.start("node-1")


def alone_with_records(machines: Machines) -> None:
    machines.mount_data_directories()
    alone(machines)
    prepare(machines, "ayder produce orders -p 0 tea milk")


def nothing(machines: Machines) -> None:
    """A machine where ayder is installed."""
    machines.here = "node-1"
    machines.variables.clear()
    machines.program("useradd", 'test "$*" = "--system ayder"')


def without_tokens(machines: Machines) -> None:
    """Start a node with no settings, which accepts ``dev``. The shell has no token."""
    machines.here = "node-1"
    del machines.variables["AYDER_TOKEN"]
    (machines.machines / "node-1/etc/ayder/ayder.toml").touch()
    machines.services["node-1"].start()
    prepare(machines, "until curl -sf -o ready http://127.0.0.1:1109/ready; do sleep 1; done")


def with_queue_problems(machines: Machines) -> None:
    machines.start("node-1")
    create_queue_problems(Blocking(machines.services["node-1"].port, TOKEN))


def with_prometheus(machines: Machines) -> None:
    incidents.cluster_of_the_guide(machines)
    (machines.machines / machines.here / "etc/prometheus").mkdir()
    machines.program("chown", 'test "$1" = prometheus && test -f "$2"')
    machines.program("mail", "cat > mail.txt")


def full(machines: Machines) -> None:
    """Start a node and fill its disk."""
    small = "".join(f"{name.partition('.')[2]} = {value}\n" for name, value in SMALL.items() if name.startswith("storage."))
    machines.here = "node-1"
    machines.start("node-1", more=f"[storage]\n{small}\n")
    records = "head -c 6000000 /dev/zero | tr '\\0' x | fold -w 2000"
    for _ in range(20):  # on a slow machine a request may time out before the disk is full
        if "full" in machines.run(f"{records} | ayder produce logs -p 0 --batch 10 --timeout 1s").stderr:
            break
    rejected = machines.run("head -c 100000 /dev/zero | ayder produce logs --timeout 1s")
    assert rejected.returncode == 4, "the disk has room for everything"
    shown = re.sub(r"[0-9.]+ MB", "… MB", rejected.stderr.strip())
    assert shown in text_of("operations/full-disk.md").replace("\n", " ")


def behind_nginx(machines: Machines) -> None:
    """Start a node, and nginx without a server block for it."""
    if not (NGINX and shutil.which("openssl")):
        pytest.skip("nginx or openssl is not installed")
    alone(machines)
    etc, (port, other) = machines.machines / "node-1/etc/nginx", free_ports(2)
    (etc / "conf.d").mkdir(parents=True)
    certificate = make_certificate(etc)
    clients = machines.services["node-1"].port
    ports = f"s/127.0.0.1:1109;/127.0.0.1:{clients};/; s/listen 443 /listen 127.0.0.1:{port} /; s#/etc/nginx/#{etc}/#"
    adapted = f'sed -e "{ports}" {etc}/conf.d/ayder.conf > {etc}/here.conf'
    machines.program("nginx", f'{adapted}\nexec {NGINX} -e stderr -c {etc}/nginx.conf "$@"')
    settings = [f'connect-to = "{NAME}:443:127.0.0.1:{port}"', f'cacert = "{certificate}"']
    (machines.machines / "node-1/home/.curlrc").write_text("\n".join([*settings, ""]))
    service = f"include {etc}/here*.conf;\nserver {{ listen 127.0.0.1:{other}; }}"
    machines.closing.enter_context(running_nginx(etc, service, other))


def in_kubernetes(machines: Machines) -> None:
    """Provide a checkout's ``deploy`` directory and a fake ``kubectl``."""
    require_openssl()
    machines.variables.clear()
    home, clients = machines.machines / "operator/home", machines.services["node-1"].port
    (home / "deploy").symlink_to(DEPLOY)
    kubectl = Kubectl(home, machines.folder / "pods", (clients - 1, clients), machines.closing)
    for number in (3, 4):
        machines.instead[f"ayder-{number}.ayder-peers.NAMESPACE.svc.cluster.local"] = f"127.0.0.{number + 1}"
    machines.program_here("pretended-kubectl", kubectl.run)
    from_input = 'if [ "$*" = "apply -f -" ]; then cat > applied.yaml; set -- apply -f applied.yaml; fi'
    forward = 'if [ "$1" = port-forward ]; then exec sleep 1000 2>&-; fi'  # the first pod is on 127.0.0.1 already
    machines.instead["& sleep 3"] = "&"
    machines.program("kubectl", f'{from_input}\n{forward}\nexec pretended-kubectl "$@"')


PLACES: dict[str, Callable[[Machines], None]] = {
    "backup": alone_with_records,
    "consumer-problems": with_consumer_problems,
    "full-disk": full,
    "kubernetes": in_kubernetes,
    "lost-disk": incidents.cluster_of_the_guide,
    "reverse-proxy": behind_nginx,
    "restore": incidents.cluster_of_the_guide,
    "deployment": nothing,
    "monitoring": with_prometheus,
    "queue-problems": with_queue_problems,
    "security": without_tokens,
    "task-problems": with_task_problems,
    "troubleshooting": incidents.on_a_node_without_forwarding,
}
"""The pages tested here, with their setup functions."""
ALWAYS_IN_CI = ("backup",)
CASES = [pytest.param(page, marks=pytest.mark.all_cases) if page in ALWAYS_IN_CI else page for page in PLACES]


def nginx_has_reloaded(machines: Machines) -> None:
    """``nginx -s reload`` only sends a signal."""
    prepare(machines, f"until curl -sf -o ready https://{NAME}/health; do sleep 0.2; done")


PRECONDITIONS: dict[str, dict[str, Callable[[Machines], object]]] = {
    **incidents.STAGING,
    "reverse-proxy": {"-d tea": nginx_has_reloaded},
}
"""For a page, a part of an example's code, and the function that runs before that example."""


def follow_page(machines: Machines, page: str) -> None:
    blocks = [block for section, block in examples_by_section(page) if section not in IN_THE_LIFE_TEST.get(page, ())]
    assert blocks
    preconditions = PRECONDITIONS.get(page, {})
    checks = incidents.AFTER_PROCEDURES.get(page, {})
    for part in (*preconditions, *checks):
        assert any(part in block.code for block in blocks), part
    exports = ""
    for block in blocks:
        for part, establish in preconditions.items():
            if part in block.code:
                establish(machines)
        exports = check_example(machines, block, exports)
        for part, commands in checks.items():
            if part in block.code:
                prepare(machines, exports + commands)
    if page in incidents.OUTCOMES:
        incidents.OUTCOMES[page](machines)
    machines.check_mount_points()


@pytest.mark.parametrize("page", CASES)
def test_examples_produce_the_output_shown(page: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    disk = request.getfixturevalue("small_disk") if page == "full-disk" else None
    with Machines(tmp_path / "here") as machines:
        if disk is not None:
            (machines.machines / "node-1/var/lib").rmdir()
            (machines.machines / "node-1/var/lib").symlink_to(disk)
        PLACES[page](machines)
        follow_page(machines, page)
