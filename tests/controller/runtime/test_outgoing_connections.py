"""Every client of IACE trusts the same authorities, and follows the same rule for proxies."""

import os
import runpy
import socketserver
import ssl
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from controller.balancers.kubernetes.credentials import Credentials
from controller.config import loader
from controller.runtime.endpoint import parse_endpoint
from controller.runtime.http_client import Transport
from controller.runtime.leadership.election import Database
from controller.views.alerting.delivery import deliver
from controller.views.alerting.notifications import TEST
from controller.views.telemetry.final_metrics import FinalMetrics
from controller.views.telemetry.sinks import target
from metrics.errors import IaceError
from metrics.export.snapshot import Durations, ExportSnapshot
from metrics.store.influx import InfluxClient
from testbed.real.real_servers import binary
from testbed.real.served import Served
from testbed.repository import ROOT

pytestmark = pytest.mark.process

REMOTE = "shop.example"  # nobody resolves it: the proxy answers in its place
UNSPECIFIED = "0.0.0.0"  # noqa: S104 - it reaches this machine, but is no loopback address


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """A folder with a company's authority of a plain `openssl req -x509`, its server, and a stranger's authority."""
    folder = tmp_path_factory.mktemp("certificates")
    (folder / "openssl.cnf").write_text(
        "[req]\ndistinguished_name = dn\n[dn]\n[authority]\nbasicConstraints = critical,CA:true\n"
        f"[server]\nsubjectAltName = DNS:localhost,DNS:{REMOTE},IP:{UNSPECIFIED}\n"
    )
    request = "req -config openssl.cnf -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    signer = "-CA company.crt -CAkey company.key"
    for command in (
        f"{request} -x509 -extensions authority -subj /CN=company -keyout company.key -out company.crt",
        f"{request} -x509 -extensions authority -subj /CN=stranger -keyout stranger.key -out stranger.crt",
        f"{request} -subj /CN=server -keyout server.key -out server.csr",
        f"x509 -req -in server.csr -out server.crt {signer} -extfile openssl.cnf -extensions server",
    ):
        subprocess.run([binary("openssl"), *command.split()], cwd=folder, check=True, capture_output=True)
    return folder


class Listener(Served):
    """A TLS server, or a proxy that answers in its place. It hangs up after counting a handshake."""

    def __init__(self, certificates, *, is_proxy=False):
        self.connections = self.handshakes = 0
        context, listener = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), self
        context.load_cert_chain(certificates / "server.crt", certificates / "server.key")

        class Handler(socketserver.StreamRequestHandler):
            def handle(self):
                listener.connections += 1
                while is_proxy and self.rfile.readline().strip():
                    pass
                if is_proxy:
                    self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                with suppress(OSError), context.wrap_socket(self.connection, server_side=True):
                    listener.handshakes += 1

        server = socketserver.TCPServer(("127.0.0.1", 0), Handler)
        super().__init__(server)
        self.port = server.server_address[1]


def get(address, **options):
    with closing(Transport(parse_endpoint(f"https://{address}"), **options)) as transport:
        transport.request("GET", "/", deadline_s=60.0, repeatable=False)


def notify(url):
    deliver(loader.load(None, {"notify": {"url": url, "timeout_s": 60}}, {}).notify, TEST)


def write_to_influxdb(address):
    config = loader.load(None, {"influxdb": {"url": f"https://{address}", "timeout_s": 60}}, {})
    with closing(InfluxClient(target(config))) as client:
        client.send([b"kpi value=1"])


def push(address):
    no_durations = Durations((), (0,), 0.0)
    snapshot = ExportSnapshot("DONE", ("DONE",), no_durations, no_durations)
    FinalMetrics(pushgateway=f"https://{address}").push(snapshot, float, "plant")


def list_at_consul(address):
    command = [sys.executable, ROOT / "deploy/actuators/consul.py", f"https://{address}", "shop", "nodes"]
    subprocess.run(command, check=False, capture_output=True)


def ask_postgresql(address):
    with closing(
        Database(f"postgresql://iace@{address}/iace?sslmode=verify-full&sslnegotiation=direct", 60.0)
    ) as journal:
        journal.execute("SELECT 1")


CLIENTS = {
    "Prometheus, plants, balancers and the API": get,
    "Kubernetes": lambda address: get(address, trust=Credentials("", "", Path(os.environ["SSL_CERT_FILE"])).trust),
    "webhook": lambda address: notify(f"https://{address}/hook"),
    "Apprise": lambda address: notify(f"jsons://{address}/hook"),
    "mail": lambda address: notify(f"mailtos://{address}?mode=ssl&from=iace@example.com&to=ops@example.com"),
    "InfluxDB": write_to_influxdb,
    "Pushgateway": push,
    "consul.py": list_at_consul,
    "PostgreSQL": ask_postgresql,
}
WITHOUT_PROXY = ("mail", "PostgreSQL")  # they are no HTTP
CASES = {  # the host, its authority, NO_PROXY, and the handshakes: whether at the server, and whether through the proxy
    "this machine": ("localhost", "company", "", (True, False)),
    "an unknown authority": ("localhost", "stranger", "", (False, False)),
    "a network in NO_PROXY": (UNSPECIFIED, "company", "other.example, 0.0.0.0/8", (True, False)),
    "another machine": (REMOTE, "company", "other.example", (False, True)),
}


@pytest.mark.parametrize(
    ("client", "case"),
    [(client, case) for client in CLIENTS for case in CASES if client not in WITHOUT_PROXY or CASES[case][0] != REMOTE],
)
def test_a_client_follows_the_common_rules(client, case, certificates, monkeypatch):
    """A company's authority is enough."""
    host, authority, exceptions, expected = CASES[case]
    monkeypatch.setattr("metrics.export.exporter.PUSH_DEADLINE_S", 60.0)
    for name in [name for name in os.environ if name.upper().endswith(("_PROXY", "_CA_BUNDLE"))]:
        monkeypatch.delenv(name)
    with Listener(certificates) as server, Listener(certificates, is_proxy=True) as proxy:
        monkeypatch.setenv("ALL_PROXY" if host == REMOTE else "HTTPS_PROXY", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("NO_PROXY", exceptions)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificates / f"{authority}.crt"))
        with suppress(IaceError):
            CLIENTS[client](f"{host}:{server.port}")
    assert (server.handshakes > 0, proxy.handshakes > 0) == expected
    assert (server.connections > 0, proxy.connections > 0) == (host != REMOTE, host == REMOTE)


@pytest.mark.parametrize("program", ["target_group.py", "listener_rule.py"])
def test_aws_gets_the_same_authorities(program, monkeypatch):
    """It does not read SSL_CERT_FILE itself. No command runs here."""

    def end_with_authorities(*_, **__):
        sys.exit(os.environ.get("AWS_CA_BUNDLE"))

    monkeypatch.setattr(os, "environ", {"SSL_CERT_FILE": "company.crt"})
    monkeypatch.setattr(subprocess, "run", end_with_authorities)
    monkeypatch.setattr(sys, "argv", [program, "arn", "nodes"])
    with pytest.raises(SystemExit, match=r"^company\.crt$"):
        runpy.run_path(str(ROOT / "deploy/actuators" / program))


def test_only_one_module_creates_the_context_of_a_client():
    """A further client must use it too. Apprise's process puts it in the place of Python's function."""
    sources = [path for package in ("controller", "metrics", "qecs") for path in (ROOT / package).rglob("*.py")]
    calls = ("create_default_context(", "urlopen(", "default_handler")
    assert [path.name for path in sources if any(call in path.read_text() for call in calls)] == ["tls_trust.py"]
