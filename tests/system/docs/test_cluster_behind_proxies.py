"""The cluster of the guide to three machines works behind each proxy file, adapted as operations/reverse-proxy.md says."""

import os
import re
import shutil

import pytest

from tests.support.nginx import NAME, make_certificate, running_nginx
from tests.support.ports import free_ports
from tests.system.docs.incidents import cluster_of_the_guide, prepare
from tests.system.docs.machines import Machines
from tests.system.docs.pages import text_of
from tests.system.proxies import adapted, running

pytestmark = pytest.mark.slow

NODES = ("10.0.0.1:1109", "10.0.0.2:1109", "10.0.0.3:1109")


def nginx(machines, folder, port):
    replacements = {
        "server 127.0.0.1:1109;": " ".join(f"server {machines.real(node)};" for node in NODES),
        "proxy_next_upstream off": "proxy_next_upstream error",
        "proxy_pass http:": "proxy_pass https:",
        "# proxy_ssl_": "proxy_ssl_",
        "listen 443 ": f"listen 127.0.0.1:{port} ",
        "/etc/nginx/": f"{folder}/",
    }
    return running_nginx(folder, adapted("nginx.conf", replacements), port)


def haproxy(machines, folder, port):
    page = text_of("operations/reverse-proxy.md")
    (backends,) = re.findall(r"(?s)```haproxy\n(backend .*?)```", page)
    (for_https,) = re.findall(r"`(default-server ssl .*?)`", page)
    backends = re.sub(r"(?m)^backend .*", rf"\g<0>\n    {for_https}", machines.real(backends))
    frontend, _, _ = adapted("haproxy.cfg", {":443": f"127.0.0.1:{port}", f"{NAME}.pem": "both.pem"}).partition("\nbackend ")
    (folder / "both.pem").write_text((folder / f"{NAME}.pem").read_text() + (folder / f"{NAME}.key").read_text())
    (folder / "haproxy.cfg").write_text(f"{frontend}\n{backends}".replace("/etc/haproxy/", f"{folder}/"))
    return running(folder, ["haproxy", "-db", "-n", "100", "-f", folder / "haproxy.cfg"])


def caddy(machines, folder, port):
    replacements = {
        "127.0.0.1:1109": machines.real(" ".join(NODES)),
        "# tls": "tls",
        "log {": "admin off\nauto_https off\nocsp_stapling off\ndefault_bind 127.0.0.1\nlog {",
        f"{NAME} {{": f"{NAME}:{port} {{",
        "/etc/caddy/": f"{folder}/",
    }
    (folder / "Caddyfile").write_text(adapted("Caddyfile", replacements))
    environment = os.environ | dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(folder))
    return running(folder, ["caddy", "run", "--config", folder / "Caddyfile"], environment)


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with Machines(tmp_path_factory.mktemp("cluster") / "here") as machines:
        cluster_of_the_guide(machines)
        yield machines


@pytest.mark.parametrize("proxy", [nginx, haproxy, caddy])
def test_requests_succeed_while_the_leader_is_stopped_and_after_it_returns(proxy, machines, tmp_path):
    if not shutil.which(proxy.__name__):
        pytest.skip(f"{proxy.__name__} is not installed")
    (port,) = free_ports(1)
    shutil.copy(machines.variables["SSL_CERT_FILE"], tmp_path / "ca.pem")
    machines.variables |= {
        "THROUGH_PROXY": f"--cacert {make_certificate(tmp_path)} --connect-to {NAME}:443:127.0.0.1:{port}",
        "TOPIC": f"https://{NAME}/broker/topics/{proxy.__name__}",
    }
    script = """
        api() {
            curl -sSf --retry 10 --retry-delay 1 --retry-connrefused $THROUGH_PROXY \
                -H "Authorization: Bearer $(cat ~/.ayder-token)" "$@"
        }
        write() { for value; do api -o reply -d $value "$TOPIC/produce?partition=0&idempotency_key=$value"; done; }
        write 1 2 3
        for n in 1 2 3; do curl -sf -o ready "https://10.0.0.$n:1109/ready?role=leader" && break; done
        ssh node-$n systemctl stop ayder
        write 4 5 6
        ssh node-$n systemctl start ayder
        until curl -sf -o ready https://10.0.0.$n:1109/ready; do sleep 1; done
        write 7 8 9
        api "$TOPIC/0/records?offset=0"
    """
    with proxy(machines, tmp_path, port):
        assert re.findall(r'"value":"(\d)"', prepare(machines, script)) == list("123456789")
