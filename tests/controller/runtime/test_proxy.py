"""The proxy of the environment: which servers are reached through it, and how."""

import ssl
import subprocess
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler

import pytest

from controller.runtime.endpoint import parse_endpoint, proxy_for
from controller.runtime.http_client import NoAnswerError, Transport
from metrics.tls_trust import trust_context
from testbed.real.real_servers import binary
from testbed.real.served import ServedHttp

SHOP = "metrics.shop.example"  # nobody resolves it: the proxy here answers in its place


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    """A function that sets the proxy variables, without those of the machine."""
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    return monkeypatch.setenv


@pytest.mark.parametrize(
    ("exceptions", "host", "is_direct"),
    [
        ("", SHOP, False),
        ("", "127.0.0.1", True),
        ("", "localhost", True),
        ("*", SHOP, True),
        ("other.example, shop.example", SHOP, True),
        (".shop.example", SHOP, True),
        ("shop.example:9090", SHOP, True),
        ("shop.example:80", SHOP, False),
        ("10.0.0.0/8,not/a/network", "10.96.0.1", True),
        ("10.0.0.0/8", "11.0.0.1", False),
        ("fd00::/8", "fd00::9", True),
    ],
)
def test_exceptions_are_reached_directly(environment, exceptions, host, is_direct):
    """These are the hosts in `NO_PROXY`, and this machine."""
    environment("HTTP_PROXY", "proxy.example:3128")
    environment("NO_PROXY", exceptions)
    proxy = proxy_for("http", host, 9090)
    assert (proxy is None) is is_direct
    assert proxy is None or proxy.url == "http://proxy.example:3128"


def get(url, **options):
    with closing(Transport(parse_endpoint(url), **options)) as transport:
        return transport.request("GET", "/api?x=1", deadline_s=60.0, repeatable=True)


def test_plain_requests_are_forwarded(environment):
    """The proxy gets the whole address, and its password is not sent to the server."""
    requested = []

    class Forwarding(BaseHTTPRequestHandler):
        def do_GET(self):
            requested.append((self.path, self.headers["Host"], self.headers["Proxy-Authorization"]))
            self.send_response(204)
            self.end_headers()

    with ServedHttp(Forwarding) as proxy:
        environment("http_proxy", f"http://ada:p%40ss@{proxy.address}")
        assert get(f"http://{SHOP}:9090/prometheus").status == 204
    assert requested == [(f"http://{SHOP}:9090/prometheus/api?x=1", f"{SHOP}:9090", "Basic YWRhOnBAc3M=")]


@pytest.fixture
def authority(tmp_path):
    """A server's own certificate, which has no key identifiers, as those of old company authorities."""
    (tmp_path / "openssl.cnf").write_text(
        "[req]\ndistinguished_name = dn\nprompt = no\n[dn]\nCN = Old Authority\n[server]\n"
        f"subjectAltName = DNS:{SHOP}\nsubjectKeyIdentifier = none\nauthorityKeyIdentifier = none\n"
    )
    command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 9 -config openssl.cnf"
    files = "-extensions server -keyout server.pem -out server.crt"
    subprocess.run([binary("openssl"), *command.split(), *files.split()], cwd=tmp_path, check=True, capture_output=True)
    return tmp_path


@pytest.fixture
def tunnel(authority, environment):
    """A proxy for https, which answers in the server's place; `status` is its own answer."""
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trust.load_cert_chain(authority / "server.crt", authority / "server.pem")

    class Handler(BaseHTTPRequestHandler):
        def do_CONNECT(self):
            proxy.requested.append(self.path)
            self.send_response(proxy.status)
            self.end_headers()
            if proxy.status == 200:  # a client that does not trust us hangs up
                with suppress(OSError), trust.wrap_socket(self.connection, server_side=True) as secured:
                    secured.recv(9999)
                    secured.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")

    with ServedHttp(Handler) as proxy:
        proxy.status, proxy.requested = 200, []
        environment("HTTPS_PROXY", f"http://ada:secret@{proxy.address}")
        yield proxy


def trusting(authority):
    return lambda: trust_context(cafile=authority / "server.crt")


def test_https_goes_through_a_tunnel(tunnel, authority):
    """The server's own certificate is checked, and one of an authority without key identifiers is accepted."""
    assert get(f"https://{SHOP}", trust=trusting(authority)).status == 204
    assert tunnel.requested == [f"{SHOP}:443"]


@pytest.mark.usefixtures("tunnel")
def test_certificates_are_checked_through_a_tunnel(authority):
    """A certificate for another host, or of an unknown authority, is refused."""
    for url, trust in ((f"https://other.{SHOP}", trusting(authority)), (f"https://{SHOP}", trust_context)):
        with pytest.raises(NoAnswerError, match="its certificate is not trusted"):
            get(url, trust=trust)


def test_a_proxy_that_refuses_is_named(environment, tunnel):
    """So is a variable that does not contain an HTTP proxy."""
    tunnel.status = 407
    with pytest.raises(NoAnswerError, match="Tunnel connection failed: 407") as refused:
        get(f"https://{SHOP}")
    assert "secret" not in str(refused.value)
    environment("HTTPS_PROXY", "socks5://127.0.0.1:1080")
    with pytest.raises(NoAnswerError, match="HTTPS_PROXY must name an HTTP proxy"):
        get(f"https://{SHOP}")
