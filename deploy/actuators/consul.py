#!/usr/bin/env python3
"""Takes instances of a Consul service out of it, by a critical check at their agents.

    command = ["/etc/iace/consul.py", "http://127.0.0.1:8500", "shop"]

Every agent has to answer in the same way at the port of the first one. For HTTPS, CONSUL_CACERT names the certificate
of the agents' authority, and with `verify_incoming` CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY name our own.
CONSUL_HTTP_TOKEN needs `service:write` and `node:read`. People use `consul maint`, which is never ended.

Consul chooses no instance, its clients do. So tell IACE how they choose, with `choice` in [fleet.actuator].
"""

import json
import os
import ssl
import sys
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException
from ipaddress import ip_address, ip_network
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener, getproxies

REFUSED = 77
RIGHTS = "set CONSUL_HTTP_TOKEN to a token with `service:write` and `node:read`"
REACH = (
    "every agent has to answer at its node's address (`client_addr`), with the scheme and the port of the first one; "
    "for HTTPS set CONSUL_CACERT, and with `verify_incoming` also CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY"
)
consul, service, verb, *chosen = sys.argv[1:]
trust = ssl.create_default_context(cafile=os.environ.get("CONSUL_CACERT"))
trust.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as IACE, for authorities of a plain `openssl req -x509`
trust.check_hostname = "CONSUL_CACERT" not in os.environ  # agents' certificates name no addresses
if "CONSUL_CLIENT_CERT" in os.environ:
    trust.load_cert_chain(os.environ["CONSUL_CLIENT_CERT"], os.environ.get("CONSUL_CLIENT_KEY"))


def proxies(url: str) -> dict[str, str]:
    """The proxy for a URL, by IACE's rule: none for this machine, or for the hosts and networks in NO_PROXY."""
    parts, variables = urlsplit(url), getproxies()
    host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    for exception in ("localhost", "127.0.0.0/8", "::1", *variables.get("no", "").lower().split(",")):
        name = exception.strip().removesuffix(f":{port}").strip("[]")
        if name == "*" or f".{host}".endswith(f".{name.lstrip('*.')}"):
            return {}
        with suppress(ValueError):
            if ip_address(host) in ip_network(name, strict=False):
                return {}
    proxy = variables.get(parts.scheme) or variables.get("all")
    return {parts.scheme: proxy} if proxy else {}


def ask(url: str, method: str = "GET", body: object = None, *, may_fail: bool = False) -> bytes:
    """What an agent answers. Without an answer this ends with the remedy; if it `may_fail`, an error is empty."""
    headers = {"X-Consul-Token": os.environ.get("CONSUL_HTTP_TOKEN", "")}
    request = Request(url, json.dumps(body).encode() if body else None, headers, method=method)
    try:
        with build_opener(ProxyHandler(proxies(url)), HTTPSHandler(context=trust)).open(request, timeout=10) as answer:
            return bytes(answer.read())
    except HTTPError as error:
        if may_fail:
            return b""
        is_refused = error.code == HTTPStatus.FORBIDDEN
        reason = f"HTTP {error.code}, {error.read(200).decode(errors='replace').strip()}"
        sys.stderr.write(f"{url}: {reason}; {RIGHTS if is_refused else REACH}\n")
        sys.exit(REFUSED if is_refused else 1)
    except (OSError, HTTPException) as error:
        sys.exit(f"{url}: {getattr(error, 'reason', error)}; {REACH}")


def agent(address: str) -> str:
    """The URL of the agent of a node."""
    first = urlsplit(consul)
    host = f"[{address}]" if ":" in address else address
    return f"{first.scheme}://{host}{f':{first.port}' if first.port else ''}/v1/agent"


if os.environ.get("IACE_DOCTOR"):  # as Consul's own user interface asks; an error means that there are no ACLs
    right = {"Resource": "service", "Segment": service, "Access": "write"}
    rights = json.loads(ask(f"{consul}/v1/internal/acl/authorize", "POST", [right], may_fail=True) or "[]")
    if not all(permission["Allow"] for permission in rights):
        sys.exit(f"the token may not change the service {service}: {RIGHTS}")
for each in json.loads(ask(f"{consul}/v1/health/service/{quote(service)}")):
    node, instance = each["Node"], each["Service"]
    name, check = f"{node['Node']}/{instance['ID']}", f"iace:{instance['ID']}"
    if verb == "nodes":
        if os.environ.get("IACE_DOCTOR"):
            ask(f"{agent(node['Address'])}/services")
        failing = {
            health_check["CheckID"]: health_check["Notes"]
            for health_check in each["Checks"]
            if health_check["Status"] == "critical"
        }
        mark = failing.pop(check, "")
        held = any(key.startswith(("_node_maintenance", "_service_maintenance")) for key in failing)
        state = "held" if held else "isolated" if mark else "down" if failing else "in"
        print(name, state, f"{instance['Address'] or node['Address']}:{instance['Port']}", mark)
    elif name == chosen[0]:
        checks = f"{agent(node['Address'])}/check"
        if verb == "isolate":
            about = {"ID": check, "Name": "Isolated by IACE", "ServiceID": instance["ID"], "Notes": chosen[1]}
            ask(f"{checks}/register", "PUT", {**about, "TTL": "24h", "Status": "critical"})
        else:
            ask(f"{checks}/deregister/{quote(check, safe='')}", "PUT")
