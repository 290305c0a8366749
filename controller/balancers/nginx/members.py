"""Says of each server of an upstream whether it gets requests, and whether IACE may drain it or lower its weight."""

from collections.abc import Collection, Iterator
from dataclasses import replace

from controller.balancers.backends import GovernedBackends
from controller.balancers.kind import Member
from controller.balancers.nginx.addresses import Addresses, host_and_port, is_one_machine
from controller.balancers.nginx.upstreams import Server, Upstream
from metrics.observation import BalancerNote

LAST_SERVER = "it is the last server of its upstream that is not `down`, so nginx would answer all requests with 502"
_HELD = BalancerNote(
    "marked `down` in nginx's configuration, not by IACE",
    "If the work on it is finished: remove `down` from its line, and reload nginx",
)
_LEFT = BalancerNote(
    "drained by an IACE with another journal, or by an older copy of the file", "To readmit it: `iace release --all`"
)
_BACKUP = BalancerNote(
    "a backup, which gets requests only if no other server can take them", "Nothing", needs_action=False
)


def members_of(
    upstream: Upstream, governed: GovernedBackends, addresses: Addresses, isolated_nodes: Collection[str], blocked: str
) -> Iterator[Member]:
    """The servers of an upstream; a host name of several machines is a member for each of them.

    Args:
        upstream: as nginx has loaded it.
        governed: names the members.
        addresses: has those of the host names.
        isolated_nodes: the members that the journal records as isolated.
        blocked: why nginx cannot be reloaded for a drain now; "" if it can.
    """
    up = [server for server in upstream.servers if not server.is_down]
    primaries = [server for server in up if not server.is_backup]
    has_weights = not weights_problem(upstream, addresses)
    goes_by_times = upstream.method in ("least_time", "fair")  # so a low weight gives a server no requests, or all
    listed = {server.address for server in upstream.servers}
    for server in upstream.servers:
        name, server_addresses = governed.node(upstream.name, server.address), addresses.of(server)
        is_waiting = server.is_backup and bool(primaries) and not server.is_down
        is_held = server.state.is_held_by_others(is_ours=name in isolated_nodes)
        problem = drain_problem(server, addresses) or (LAST_SERVER if up == [server] else blocked)
        member = Member(
            name=name,
            address=_address(server, server_addresses),
            alias=None,
            admitted=not server.is_down,
            serving=not server.is_down and not is_waiting,
            held=is_held,
            drained=server.state.is_isolated,
            waiting=is_waiting,
            note=_HELD if server.state.is_held else _LEFT if is_held else _BACKUP if is_waiting else None,
            service=governed.service(upstream.name),
            drain_problem="" if server.is_down else problem,
            has_backup=primaries == [server] and len(up) > 1,
            is_backup=server.is_backup,
            is_backed_up=server.is_down and not server.is_backup and len(up) > len(primaries),
            has_weight=has_weights and not server.is_backup,
            returns_by_weight=has_weights and server.state.is_isolated and not (server.is_backup or goes_by_times),
            other_addresses=server_addresses,
            keeps_clients=upstream.is_hashed or goes_by_times,
            drain_ends_sessions=upstream.method == "sticky",
            goes_by_times=goes_by_times,
            goes_by_load=upstream.method == "least_conn",
            weight=float(server.weight),
            choice=upstream.choice,
            turns=server.weight if upstream.deals_requests else 0.0,
        )
        if is_one_machine(server_addresses) or server.is_down or server.note:
            yield member
            continue
        for address in (address for address in server_addresses if address not in listed):
            listed.add(address)
            yield replace(member, name=governed.node(upstream.name, address), address=address, other_addresses=())


def drain_problem(server: Server, addresses: Addresses) -> str:
    """Why a `down` in its line may take out other servers too, or none; else ""."""
    resolved = addresses.of(server)
    if server.problem:
        return server.problem
    if server.follows_dns:
        return f"nginx takes the addresses of {server.address} from DNS (`resolve`), and `down` would drain all of them"
    if not resolved:
        return f"IACE cannot resolve {server.address}, which may stand for several servers: check DNS on this machine"
    if not is_one_machine(resolved):
        return (
            f"{server.address} has {len(resolved)} addresses, and `down` would drain all of them: "
            "give each its own line"
        )
    return ""


def weights_problem(upstream: Upstream, addresses: Addresses) -> str:
    """Why IACE lowers no weights in an upstream; else ""."""
    if upstream.is_hashed:
        return f"with `{upstream.method}`, other weights would move the clients of healthy servers"
    if any(server.lines > 1 or drain_problem(server, addresses) for server in upstream.servers):
        return "its lines do not stand for one server each"
    return ""


def _address(server: Server, addresses: tuple[str, ...]) -> str | None:
    if server.address.startswith("unix:"):
        return None
    host, port = host_and_port(server.address)
    return addresses[0] if ":" in host and addresses else f"{host}:{port}"
