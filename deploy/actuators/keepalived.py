#!/usr/bin/env python3
"""Takes real servers out of a virtual server of keepalived.

    command = ["/etc/iace/keepalived.py", "/var/lib/iace/shop"]

Create that folder before keepalived starts, and in it a file for each server, named by its address, with 0 while the
server is in. IACE's user has to own both, and both have to outlive a restart of the machine. keepalived watches them:

    track_file s1 { file "/var/lib/iace/shop/10.0.0.1:8080"  weight 0 }
    real_server 10.0.0.1 8080 { FILE_CHECK { track_file s1 }  inhibit_on_failure }

Without inhibit_on_failure keepalived breaks the server's open connections. Who writes 2 into the file keeps that server
out. With `persistence_timeout`, known clients stay at an isolated server unless the kernel has
`net.ipv4.vs.expire_quiescent_template=1`.
"""

import os
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

REFUSED = 77
FREE_SCHEDULERS = {"rr", "wrr", "lc", "wlc", "sed", "nq", "twos"}
SERVICES, EXPIRES = Path("/proc/net/ip_vs"), Path("/proc/sys/net/ipv4/vs/expire_quiescent_template")
folder, verb, *chosen = sys.argv[1:]


def services_of(server: str) -> Iterator[list[str]]:
    """The words of each virtual server that the kernel lists with this server: protocol, address, scheduler, flags."""
    if not SERVICES.exists():
        return
    address, _, port = server.rpartition(":")
    host = ip_address(address.strip("[]"))
    listed = f"[{host.exploded}]" if ":" in address else f"{int(host):08X}"  # as the kernel writes it
    entry = f"-> {listed}:{int(port):04X} "
    service: list[str] = []
    for line in SERVICES.read_text().splitlines():
        if not line.startswith("  ->"):
            service = line.split()
        elif entry in line:
            yield service


def keeps_clients(server: str) -> bool:
    """Whether known clients would still reach an isolated server."""
    return any("persistent" in service for service in services_of(server)) and EXPIRES.read_text().strip() == "0"


def choice(server: str) -> str:
    """What chooses the server. A hash may turn the clients of an isolated one away, by flags that are not listed."""
    services = list(services_of(server))
    if not services or any(FREE_SCHEDULERS.isdisjoint(service) for service in services):
        return "unknown"
    return "client" if any("persistent" in service for service in services) else "nothing"


def refuse_if_clients_stay(server: str) -> None:
    """End with the remedy if an isolation would not reach known clients."""
    if keeps_clients(server):
        sys.stderr.write(f"known clients would stay at {server}: run sysctl net.ipv4.vs.expire_quiescent_template=1\n")
        sys.exit(REFUSED)


if verb == "nodes":
    servers = sorted(Path(folder).glob("*[0-9]"))
    if not servers:
        sys.exit(f"{folder} has no file for a server, such as 10.0.0.1:8080")
    for server in servers:
        needed = os.R_OK | os.W_OK if os.environ.get("IACE_DOCTOR") else os.R_OK
        if not (os.access(server, needed) and os.access(folder, needed)):
            sys.exit(
                f"{server}: this user may not read and write it and its folder; if keepalived made them, chown them"
            )
        if os.environ.get("IACE_DOCTOR"):
            refuse_if_clients_stay(server.name)
        note = Path(f"{server}.mark")
        mark = note.read_text() if note.exists() else ""
        state = {"0": "in", "1": "isolated" if mark else "held"}.get(server.read_text().strip(), "held")
        print(server.name, state, mark, f"choice={choice(server.name)}")
else:
    server = Path(folder, chosen[0])
    note = Path(f"{server}.mark")
    if verb == "isolate":
        refuse_if_clients_stay(server.name)
        note.write_text(chosen[1])
    with server.open("r+") as state:  # without emptying the file first, which a full disk would leave like that
        state.write("1" if verb == "isolate" else "0")
    if verb == "restore":
        note.unlink(missing_ok=True)
