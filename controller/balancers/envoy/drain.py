"""Isolates and restores servers of Envoy in the files of endpoints (EDS) that it watches.

An isolated server gets `health_status: DRAINING`, and the mark of the isolation in its `metadata`. Its open requests
continue. If an operator deletes the mark, or sets another status, the server is no longer isolated by IACE.

With too few available servers Envoy enters panic mode, and sends requests to all of them, including those that are
down. So IACE refuses an isolation that would cause it, and ends its isolations if other servers fail later and that
avoids it.
"""

import copy
import ipaddress
import json
import logging
import re
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from controller.balancers.admission import grouped_obstacles
from controller.balancers.backends import GovernedBackends
from controller.balancers.driver import Driver, Order, Target, retry_conflicts
from controller.balancers.envoy.admin import Admin, Cluster
from controller.balancers.envoy.hosts import Host, ServerKey
from controller.balancers.fan_out import FanOut
from controller.balancers.kind import (
    BalancerRefusedError,
    Mark,
    Member,
    Weight,
    WeightNote,
    WeightTable,
)
from controller.balancers.plan import DrainState, Goal, Step
from controller.balancers.watched_file import (
    FileChangedError,
    WatchedFile,
    below,
    check_writable,
    end_of,
    write_problem,
)
from controller.runtime.doctor_findings import listed
from controller.runtime.documents import DocumentError, load_json, load_yaml
from metrics.errors import PlantError, PlantUnavailableError
from metrics.fleet.common_causes import Attribute
from metrics.observation import BalancerNote, Obstacle, Prevented
from metrics.probe_hint import NO_HINT, ProbeHint
from metrics.server_choice import Choice, Chooser, tightest

WEIGHT_MAX = 10_000  # up to which weights are multiplied; Envoy only limits their sum
_POLL_S = 0.02
_BY_FILE = frozenset({"eds_status_draining", "failed_eds_health"})  # older releases report the latter for both
_EJECTED = BalancerNote(
    "ejected by Envoy's outlier detection, not by IACE",
    "Nothing: Envoy readmits it after its `base_ejection_time`",
    needs_action=False,
)
_BACKUP = BalancerNote("a backup, with a lower `priority` than others", "Nothing", needs_action=False)
_HELD = BalancerNote(
    "taken out by its `health_status` in Envoy's endpoints, not by IACE", "Remove that once the server is healthy"
)
_UNKNOWN_MARK = BalancerNote(
    "out of service, and its file cannot be read, so it is unknown who has drained it", "Correct the file: iace doctor"
)
_UNLOADED = BalancerNote(
    "has a `health_status` in its file that Envoy has not loaded, so it still gets requests",
    "Replace the file by a rename, or see Envoy's log",
)

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(frozen=True, slots=True)
class _Server:
    """A server as Envoy has loaded it, and as it is in its file."""

    key: ServerKey
    hosts: Sequence[Host]  # at each Envoy that has it
    cluster: Cluster
    file: EndpointsFile | None  # None if it cannot be read; during an edit, its previous version
    entry: Entry  # empty without a file
    problem: str  # why its file cannot be changed; "" if it can
    has_unknown_mark: bool = False  # it is out, and its file cannot be read, so only the journal tells who did that

    @property
    def is_out(self) -> bool:
        """Whether its `health_status` keeps it out at every Envoy."""
        return all(host.flags & _BY_FILE for host in self.hosts)

    @property
    def state(self) -> DrainState:
        """The state of its drain, by its file if there is one."""
        is_out = self.entry.is_out if self.file else any(host.flags & _BY_FILE for host in self.hosts)
        is_marked = self.entry.is_isolated if is_out else self.entry.mark is not None
        return DrainState(is_out, is_marked=is_marked or self.has_unknown_mark)

    @property
    def is_loaded(self) -> bool:
        """Whether every Envoy has the status that is in the file."""
        return all(bool(host.flags & _BY_FILE) == self.entry.is_out for host in self.hosts)

    def with_entry(self, entry: Entry) -> _Server:
        """The server as it will be once Envoy has loaded this entry."""
        flags = _BY_FILE if entry.is_out else frozenset[str]()
        hosts = [replace(host, flags=(host.flags - _BY_FILE) | flags) for host in self.hosts]
        return replace(self, hosts=hosts, entry=entry)


class Envoy(Driver):
    """The servers of the governed clusters; `ConfigInvalidError` if an address cannot be one."""

    has_cheap_weights = True
    removes_stale_marks = True
    reports_open_requests = True

    def __init__(self, urls: Sequence[str], governed: GovernedBackends, file: Path | None) -> None:
        self._governed = governed
        self._configured_file = file
        self._admins = [Admin(url) for url in urls]
        self._files: dict[Path, EndpointsFile] = {}
        self._fan_out = FanOut(Admin.probe)
        self._hosts: Sequence[Mapping[ServerKey, Host]] = ()  # the latest, of each Envoy that has answered
        self._servers: dict[str, _Server] = {}
        self._names: Mapping[str, Sequence[str]] = {}  # of the servers of each cluster
        self._is_batching = False
        # From the first reading of a batch: the servers that it changes, as they were read. `_servers` has the changes.
        self._originals: dict[str, _Server] | None = None
        self._choices: Sequence[Mapping[str, Choice]] = ()  # by cluster, at each Envoy
        self._with_zones: Collection[str] = ()  # the clusters in which servers share a zone

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """The servers by cluster and address."""
        self._ours = isolated_nodes
        servers = self._read(time.monotonic() + deadline_s)
        groups = {
            (server.key[0], server.hosts[0].priority): server
            for server in servers.values()
            if server.hosts[0].is_available
        }
        panics = {group: self._panic_problem(server) for group, server in groups.items()}
        first = dict(sorted({(server.key[0], server.hosts[0].priority) for server in servers.values()}, reverse=True))
        available = defaultdict[str, list[int]](list)
        for cluster, priority in groups:
            available[cluster].append(priority)
        members = []
        for name, server in servers.items():
            cluster = server.key[0]
            panic_problem = panics.get((cluster, server.hosts[0].priority), "")
            members.append(self._member(name, server, first[cluster], available[cluster], panic_problem))
        return members

    def obstacles(self) -> Sequence[Obstacle]:
        """Why the files of isolated servers cannot be changed."""
        problems = {}
        for name, server in self._servers.items():
            if name in self._ours and server.has_unknown_mark:
                problems[name] = server.problem
            elif name in self._ours and server.problem and server.file is not None:
                # Its other problems only forbid a drain.
                is_changeable = False
                with suppress(OSError):
                    is_changeable = server.file.is_current() and not write_problem(self._path(server.cluster))
                problems[name] = "" if is_changeable else server.problem
        return grouped_obstacles(Prevented.READMISSION, problems)

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """The hint of the server's cluster."""
        del ends_s
        return self._servers[node].cluster.probe_hint if node in self._servers else NO_HINT

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Collect the next changes for one write of each file."""
        del nodes
        self._is_batching = True
        self._originals = None

    def end_batch(self, deadline_s: float) -> Mapping[str, PlantError]:
        """Write each file once, and wait until every Envoy has loaded them."""
        deadline = time.monotonic() + deadline_s
        originals = self._originals or {}
        self._is_batching = False
        self._originals = None
        by_file = defaultdict[EndpointsFile | None, dict[str, Entry]](dict)
        for name, original in originals.items():
            by_file[original.file][name] = self._servers[name].entry
        self._servers |= originals
        errors: dict[str, PlantError] = {}
        for entries in by_file.values():
            try:
                self._write(entries, f"to change {listed(entries)}")
            except FileChangedError:
                errors |= dict.fromkeys(entries, PlantUnavailableError("its file has just been changed by others"))
            except PlantError as error:
                errors |= dict.fromkeys(entries, error)
        written = {name: original for name, original in originals.items() if name not in errors}
        return errors | self._await_loading(written, deadline)

    def find(self, order: Order) -> Target:
        """Read the server at every Envoy, and in its file."""
        server = self._server(order.node, order.request, order.deadline)
        return Target(server.state, _HELD.text, partial(self._write_step, order, server))

    def _write_step(self, order: Order, server: _Server, step: Step) -> None:
        """Set the server to DRAINING, unless Envoy would enter panic mode, or return it to its previous status."""
        if step is Step.DRAIN and (problem := server.problem or self._panic_problem(server) or self._unloaded(server)):
            raise BalancerRefusedError(order.request, problem)
        entry = server.entry.drained(order.mark) if order.goal is Goal.DRAINED else server.entry.original()
        if step is not Step.NOTHING:
            self._write({order.node: entry}, order.request)
        self._require_loading(order.node, server, order.deadline)

    def keep(self, isolated_nodes: frozenset[str], deadline_s: float) -> None:
        """End isolations that cause panic mode since other servers have failed."""
        with suppress(PlantError):  # repeated at the next call
            servers = self._read(time.monotonic() + deadline_s) if isolated_nodes else {}
            isolated = {
                name: server for name, server in servers.items() if name in isolated_nodes and server.entry.is_isolated
            }
            keys = {server.key for server in isolated.values()}
            for name, server in isolated.items():
                if self._panics(server) and not self._panics(server, returning=keys):
                    _log.warning("%s is readmitted: other servers have failed, so Envoy may enter panic mode", name)
                    self.restore(name, Mark("", 0), deadline_s)
                    return  # one may be enough

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks of isolations in the files."""
        servers = self._read(time.monotonic() + deadline_s)
        return {name: server.entry.mark for name, server in servers.items() if server.entry.mark}

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Remove the notes of servers that operators have taken over."""
        del on_probation
        with suppress(PlantError, FileChangedError):  # repeated at the next call
            servers = self._servers if renew and self._servers else self._read(time.monotonic() + deadline_s)
            for name in [name for name, server in servers.items() if server.entry.has_stale_notes]:
                server = self._server(name, "to remove notes", time.monotonic() + deadline_s)
                if server.entry.has_stale_notes:
                    self._write({name: server.entry.original()}, "to remove notes")

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights of each cluster, as they are in its file."""
        servers = self._read(time.monotonic() + deadline_s) if nodes else self._servers
        node_names = nodes or [name for name, server in servers.items() if server.entry.has_weight_note]
        tables = []
        for cluster in sorted({servers[name].key[0] for name in node_names if name in servers}):
            members = {name: servers[name] for name in self._names[cluster] if servers[name].entry.fields}
            first = min((server.hosts[0].priority for server in members.values()), default=0)
            weights = {
                name: replace(
                    server.entry.weight, serves=server.hosts[0].is_available and server.hosts[0].priority == first
                )
                for name, server in members.items()
            }
            held_servers = {name for name, server in members.items() if server.state.is_held}
            tables.append(WeightTable(weights, WEIGHT_MAX, partial(self._set_weights, weights), held=held_servers))
        return tables

    def _set_weights(self, before: Mapping[str, Weight], weights: Mapping[str, Weight], deadline: float) -> None:
        """Set weights with one change of their file, which also ends the drain of a server that returns."""
        first = next(iter(weights))
        request = f"to set the weight of {first!r}"

        def attempt() -> None:
            server = self._server(first, request, deadline)
            entries = {}
            for name, weight in weights.items():
                peer = self._servers.get(name)
                if peer is None or peer.entry.weight.value != before[name].value:
                    raise PlantUnavailableError(f"the weight of {name} has just been changed in {server.cluster.path}")
                returns = weight.serves and not before[name].serves and peer.state.is_isolated
                entries[name] = (peer.entry.original() if returns else peer.entry).with_weight(weight)
            if any(weight.note for weight in weights.values()) and (
                problem := server.problem or self._unloaded(server)
            ):
                raise BalancerRefusedError(request, problem)
            self._write(entries, request)

        retry_conflicts(attempt, request, deadline)
        self._require_loading(first, self._servers[first], deadline)

    def close(self) -> None:
        """Close the connections."""
        for admin in self._admins:
            admin.close()

    def _member(
        self, name: str, server: _Server, first_priority: int, available: Collection[int], panic_problem: str
    ) -> Member:
        """`available` are the priorities of its cluster that have a server which can take requests."""
        host, entry, (cluster, address) = server.hosts[0], server.entry, server.key
        is_out = entry.is_out or any(host.flags & _BY_FILE for host in server.hosts)
        is_waiting = host.priority > min(available, default=first_priority) and not entry.is_isolated
        is_held = server.state.is_held_by_others(is_ours=name in self._ours)
        # A hash is rebuilt for other weights, which moves the requests of healthy servers.
        has_weight = not server.problem and server.cluster.follows_weights and not server.cluster.is_hashed
        is_unloaded = is_held and not any(host.flags & _BY_FILE for host in server.hosts)
        notes = {_BACKUP: is_waiting, _UNLOADED: is_unloaded, _HELD: server.state.is_held}
        notes[_UNKNOWN_MARK] = is_held and server.has_unknown_mark
        notes[_EJECTED] = "failed_outlier_check" in host.flags and not is_out
        choice = tightest(*(choices[cluster] for choices in self._choices if cluster in choices))
        return Member(
            name=name,
            address=address,
            alias=f"{host.hostname}:{address.rpartition(':')[2]}" if host.hostname else None,
            admitted=not is_out,
            serving=any(host.is_available for host in server.hosts),
            held=is_held,
            drained=server.is_out,
            waiting=is_waiting,
            is_backup=host.priority > first_priority,
            is_backed_up=is_out and host.priority < max(available, default=first_priority),
            note=next((note for note, applies in notes.items() if applies), None),
            service=self._governed.service(cluster),
            passes_check="failed_active_hc" not in host.flags if server.cluster.has_health_check else None,
            still_runs="active_hc_timeout" in host.flags,
            check_hangs="active_hc_timeout" in host.flags,
            is_ejected=notes[_EJECTED],
            drain_problem=server.problem or ("" if is_out else panic_problem),
            has_weight=has_weight,
            returns_by_weight=has_weight and entry.is_isolated and host.priority == first_priority,
            goes_by_load=server.cluster.goes_by_load,
            choice=choice,
            drain_ends_sessions=choice.chooser is Chooser.CLIENT and not server.cluster.is_hashed,
            attributes=self._locality(server),
            open_requests=sum(host.active for host in server.hosts) if server.is_out else 0,
        )

    def _locality(self, server: _Server) -> Mapping[str, str]:
        """Where a server runs. Zones of one server each only serve to measure response times, and are left out."""
        host = server.hosts[0]
        zone = host.zone if server.key[0] in self._with_zones else ""
        return {name: value for name, value in ((Attribute.ZONE, zone), (Attribute.REGION, host.region)) if value}

    def _panic_problem(self, server: _Server) -> str:
        """Why the server cannot be drained while so few others are available; "" if it can."""
        problem = (
            f"less than {server.cluster.panic_percent:g} % of the servers would be left, so Envoy would enter panic "
            "mode and send requests to all of them; repair others, or lower its `healthy_panic_threshold`"
        )
        return problem if self._panics(server, leaving={server.key}) else ""

    def _unloaded(self, server: _Server) -> str:
        """Report an edit that Envoy has not loaded, since it would take effect with the isolation; else ""."""
        entries = server.file.entries(server.cluster.assignment) if server.file else {}
        cluster_servers = [self._servers[name] for name in self._names[server.key[0]]]
        loaded = {other.key[1] for other in cluster_servers if "pending_dynamic_removal" not in other.hosts[0].flags}
        if loaded != entries.keys() or not all(other.is_loaded for other in cluster_servers):
            return f"Envoy has not loaded the present {server.cluster.path}: replace it by a rename, or see Envoy's log"
        return ""

    def _panics(
        self, server: _Server, leaving: Collection[ServerKey] = (), returning: Collection[ServerKey] = ()
    ) -> bool:
        """Whether an Envoy is in panic mode for this server's peers, if some left and others returned.

        Drained servers count as unavailable. Recent releases of Envoy leave them out, and so panic later.
        """
        members = {name: self._servers[name] for name in self._names[server.key[0]]}
        keys = [member.key for member in members.values()]
        in_batch = (member for name, member in members.items() if name in (self._originals or ()))
        leaving = {*leaving, *(member.key for member in in_batch if member.is_out)}
        for hosts in self._hosts:
            priority = server.hosts[0].priority
            peers = {key: hosts[key] for key in keys if key in hosts and hosts[key].priority == priority}
            peers |= {
                key: replace(host, flags=host.flags - _BY_FILE) for key, host in peers.items() if key in returning
            }
            available = [host.is_available and key not in leaving for key, host in peers.items()]
            if 100.0 * sum(available) < server.cluster.panic_percent * len(available):
                return True
        return False

    def _write(self, entries: Mapping[str, Entry], request: str) -> None:
        """Write the entries of servers in one file, or add them to the batch; `FileChangedError` after an edit."""
        servers = {name: self._servers[name] for name in entries}
        first = next(iter(servers.values()))
        if first.file is None:
            raise BalancerRefusedError(request, first.problem)
        if self._originals is not None:
            for name, server in servers.items():
                self._originals.setdefault(name, server)
                self._servers[name] = server.with_entry(entries[name])
            return
        endpoint_entries = {
            (server.cluster.assignment, server.key[1]): entries[name] for name, server in servers.items()
        }
        try:
            first.file.change(endpoint_entries)
        except FileChangedError:
            if first.problem:  # such as an unfinished edit
                raise BalancerRefusedError(request, first.problem) from None
            raise
        except (OSError, ValueError) as error:
            raise BalancerRefusedError(request, str(error)) from error

    def _require_loading(self, node: str, original: _Server, deadline: float) -> None:
        if self._originals is not None:
            self._originals.setdefault(node, original)
        elif errors := self._await_loading({node: original}, deadline):
            raise errors[node]

    def _await_loading(self, originals: Mapping[str, _Server], deadline: float) -> dict[str, PlantError]:
        """Wait until Envoy has loaded the changes of these servers. Return an error for each that it has not."""
        waiting = list(originals)
        try:
            while waiting:
                servers = self._read(deadline)
                waiting = [name for name in waiting if name in servers and not servers[name].is_loaded]
                if waiting:
                    _pause(waiting[0], servers[waiting[0]], deadline)
        except PlantError as error:
            self._undo_ignored({name: originals[name] for name in waiting})
            return dict.fromkeys(waiting, error)
        return {}

    def _undo_ignored(self, originals: Mapping[str, _Server]) -> None:
        """Undo the drains that no Envoy has loaded. They would look as if in effect, and take effect at a reload."""
        by_file = defaultdict[EndpointsFile | None, dict[str, Entry]](dict)
        for name, original in originals.items():
            latest = self._servers.get(name, original)
            is_ignored = not any(host.flags & _BY_FILE for host in latest.hosts)
            if is_ignored and latest.state.is_isolated and not original.state.is_out:
                by_file[latest.file][name] = original.entry
        for entries in by_file.values():
            with suppress(FileChangedError, BalancerRefusedError):
                self._write(entries, "to undo a drain")

    def _server(self, node: str, request: str, ends_s: float) -> _Server:
        server = self._read(ends_s).get(node)
        if server is None:
            raise BalancerRefusedError(request, f"Envoy has no such server: there are {listed(self._servers)}")
        return server

    def _read(self, ends_s: float) -> Mapping[str, _Server]:
        """The current state of the servers. An Envoy that does not answer will read the files when it starts."""
        if self._originals is not None:
            return self._servers
        answers = self._fan_out.ask_each(
            self._admins, lambda admin, end: (admin.hosts(end), admin.choices(end)), ends_s
        )
        self._hosts = [hosts for hosts, _ in answers.values()]
        self._choices = [choices for _, choices in answers.values()]
        clusters = {name: cluster for admin in answers for name, cluster in admin.clusters.items()}
        uses = Counter((cluster.path, cluster.assignment) for cluster in clusters.values())
        keys = sorted({key for hosts in self._hosts for key in hosts if key[0] in self._governed})
        files = {name: self._file(clusters[name], uses) for name in {name for name, _ in keys}}
        servers = {}
        names = defaultdict[str, list[str]](list)
        for key in keys:
            cluster, (file, problem), name = clusters[key[0]], files[key[0]], self._governed.node(*key)
            entry = file.entries(cluster.assignment).get(key[1]) if file else None
            hosts = [hosts[key] for hosts in self._hosts if key in hosts]
            servers[name] = server = _Server(key, hosts, cluster, file, entry or Entry({}), problem)
            names[key[0]].append(name)
            if file is None and server.is_out and cluster.path and self._path(cluster).exists():
                servers[name] = replace(server, has_unknown_mark=True)
        self._names = names
        self._originals = {} if self._is_batching else None
        zones = Counter((server.key[0], server.hosts[0].zone) for server in servers.values())
        self._servers, self._with_zones = servers, {key[0] for key, count in zones.items() if key[1] and count > 1}
        return servers

    def _path(self, cluster: Cluster) -> Path:
        """The file of a cluster on this machine."""
        configured = self._configured_file
        if configured is None:
            return Path(cluster.path)
        return configured / Path(cluster.path).name if configured.is_dir() else configured

    def _file(self, cluster: Cluster, uses: Mapping[tuple[str, str], int]) -> tuple[EndpointsFile | None, str]:
        """The file of a cluster, or its previous version during an edit, and why it cannot be changed."""
        if not cluster.path:
            return None, _without_file(cluster)
        path = self._path(cluster)
        try:
            if path not in self._files or not self._files[path].is_current():
                self._files[path] = EndpointsFile(path)
            check_writable(path)
        except BalancerRefusedError as refused:
            return self._files[path], refused.reason
        except FileNotFoundError:
            return self._files.get(path), f"{path} does not exist here: name its folder, as in --envoy URL,FOLDER"
        except (OSError, ValueError) as error:
            return self._files.get(path), f"{path} cannot be read: {error}"
        problems = {
            f"{path} has no endpoints of {cluster.assignment}": not self._files[path].entries(cluster.assignment),
            f"{path} is a symbolic link, and Envoy would not notice a change of its target": path.is_symlink(),
            f"Envoy only notices changes in {cluster.watched_directory}: remove `watched_directory`, or put the file "
            "directly into that folder": not _is_watched(cluster),
            "other clusters have the same endpoints, and would lose it too": uses[cluster.path, cluster.assignment] > 1,
            "its cluster has subsets, and a drain could leave one of them empty": cluster.has_subsets,
        }
        return self._files[path], next((problem for problem, applies in problems.items() if applies), "")


def _pause(node: str, server: _Server, ends_s: float) -> None:
    """Wait before the next look at a change; `PlantUnavailableError` if there is no time for one."""
    if time.monotonic() + _POLL_S > ends_s:
        raise PlantUnavailableError(
            f"Envoy has not loaded the change of {node} in {server.cluster.path}: see its log, mount the folder "
            "instead of the file if it runs in a container, and restart it if a link to that folder has changed"
        )
    time.sleep(_POLL_S)


def _without_file(cluster: Cluster) -> str:
    """Why IACE cannot change the servers of a cluster that has no file of endpoints, and what to do."""
    if cluster.discovery == "EDS":
        return (
            "its servers come from a control plane, which IACE cannot change: with Istio or Envoy Gateway use --pods, "
            'or else a program that drains them there (fleet.actuator.kind = "command")'
        )
    source = "come from DNS" if "dns" in cluster.discovery.lower() else "are in the cluster's configuration"
    return f"its servers {source}, which IACE cannot change: put their addresses into a file of endpoints"


def _is_watched(cluster: Cluster) -> bool:
    """Whether Envoy notices that the file of a cluster is replaced."""
    watched = cluster.watched_directory
    return not watched or Path(watched).resolve() == Path(cluster.path).parent.resolve()


_OUT = {"2": "UNHEALTHY", "3": "DRAINING", "4": "TIMEOUT"}  # the statuses that take a server out, by their numbers
_WEIGHT, _WEIGHT_NOTE = "load_balancing_weight", "iace.weight"
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_Keys = tuple[str | int, ...]


def _key(mapping: Mapping[str, Any], name: str) -> str:
    """The key of a field: Envoy accepts `health_status` and `healthStatus`."""
    camel_case = re.sub(r"_(.)", lambda match: match[1].upper(), name) if name not in mapping else name
    return camel_case if camel_case in mapping else name


def _get(value: Any, *names: str) -> Any:  # noqa: ANN401 - any document
    """The value of a nested field; an empty mapping if it is not set."""
    for name in names:
        value = value.get(_key(value, name)) or {}
    return value


def _without_notes(entry: Mapping[str, Any], key: str) -> dict[str, Any]:
    """A copy of an entry without these notes of IACE, and without the mappings that held nothing else."""
    fields = copy.deepcopy(dict(entry))
    if _get(fields, "metadata", "filter_metadata", key):
        metadata, filters = fields["metadata"], _key(fields["metadata"], "filter_metadata")
        del metadata[filters][key]
        if not metadata[filters]:
            del metadata[filters]
        if not metadata:
            del fields["metadata"]
    return fields


@dataclass(frozen=True, slots=True)
class Entry:
    """An item of `lb_endpoints`."""

    fields: Mapping[str, Any]

    @property
    def mark(self) -> Mark | None:
        """The mark of its isolation."""
        return Mark.read(str(self._notes.get("mark")))

    @property
    def is_out(self) -> bool:
        """Whether its status takes it out of service."""
        return self._status in _OUT.values()

    @property
    def is_isolated(self) -> bool:
        """In the state in which our isolation leaves it."""
        return self.mark is not None and self._status == "DRAINING"

    @property
    def has_stale_notes(self) -> bool:
        """Whether it has the notes of a drain or a probation that an operator has ended."""
        return bool(self._notes) and not self.is_isolated and self._former_probation is None

    @property
    def has_weight_note(self) -> bool:
        """Whether IACE has set its weight, for its own sake or that of a peer."""
        return bool(_get(self.fields, "metadata", "filter_metadata", _WEIGHT_NOTE) or self._former_probation)

    @property
    def weight(self) -> Weight:
        """Its weight with the note."""
        if probation := self._former_probation:
            return Weight(probation.weight, probation, is_stored=False)
        note = WeightNote.read(str(_get(self.fields, "metadata", "filter_metadata", _WEIGHT_NOTE, "note")))
        return Weight(int(_get(self.fields, _WEIGHT) or 1), note)

    @property
    def _former_probation(self) -> WeightNote | None:
        """The note for a probation of an earlier release: `probation`, `weight` and `part` beside the mark."""
        notes = self._notes
        mark = Mark.read(str(notes.get("probation")))
        match notes.get("weight"), notes.get("part"):
            case int(weight), int(part) if mark and 0 < part < weight and part == _get(self.fields, _WEIGHT):
                return WeightNote(weight, part, part / weight, mark)
        return None

    @property
    def _status(self) -> str:
        """Its `health_status` in capitals; Envoy also accepts other letters, and numbers."""
        status = str(_get(self.fields, "health_status") or "").upper()
        return _OUT.get(status, status)

    @property
    def _notes(self) -> Mapping[str, Any]:
        return dict(_get(self.fields, "metadata", "filter_metadata", "iace"))

    def drained(self, mark: Mark) -> Entry:
        """The same server, isolated."""
        original = self.original()
        status = _get(original.fields, "health_status")
        return original.marked(
            "health_status", "DRAINING", {"mark": mark.text, **({"status": status} if status else {})}
        )

    def with_weight(self, weight: Weight) -> Entry:
        """The entry with another weight and its note."""
        entry = self if self.is_isolated else self.original()
        notes, key = _get(entry.fields, "metadata", "filter_metadata", _WEIGHT_NOTE), _key(entry.fields, _WEIGHT)
        was_unset = notes.get("unset", False) if notes else key not in entry.fields
        if weight.note is not None:
            return entry.marked(_WEIGHT, weight.value, {"note": weight.note.text, "unset": was_unset}, _WEIGHT_NOTE)
        fields = {**_without_notes(entry.fields, _WEIGHT_NOTE), key: weight.value}
        return Entry({name: value for name, value in fields.items() if (name, value) != (key, 1) or not was_unset})

    def original(self) -> Entry:
        """The same server without IACE's changes; values that others have set since then stay."""
        notes = self._notes
        if not notes:
            return self
        fields = _without_notes(self.fields, "iace")
        if self.is_isolated and "status" in notes:
            fields[_key(fields, "health_status")] = notes["status"]
        elif self.is_isolated:
            del fields[_key(fields, "health_status")]
        if "weight" in notes and _get(fields, _WEIGHT) == notes.get("part"):
            fields[_key(fields, _WEIGHT)] = notes["weight"]
        return Entry(fields)

    def marked(self, name: str, value: object, notes: Mapping[str, object], key: str = "iace") -> Entry:
        """The same server with another value of a field, and IACE's notes on that change."""
        metadata = _get(self.fields, "metadata")
        filters = {_key(metadata, "filter_metadata"): {**_get(metadata, "filter_metadata"), key: notes}}
        return Entry({**self.fields, _key(self.fields, name): value, "metadata": {**metadata, **filters}})


class EndpointsFile(WatchedFile):
    """The endpoints in a file when it was read; `OSError` if it cannot be read, `ValueError` for another format.

    IACE's mark is in `metadata.filter_metadata.iace`, beside the values that it has replaced. Everything else in the
    file stays unchanged, byte for byte, and a change is refused if it would have any other effect on the content.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._is_yaml = path.suffix in (".yaml", ".yml")
        self._entries: dict[str, dict[str, Entry]] = {}
        self._keys: dict[ServerKey, list[_Keys]] = {}  # where each server is in the document
        try:
            self._document = self._parse(self._text)
            for assignment, keys, fields in _lb_endpoints(self._document):
                if socket := _get(fields, "endpoint", "address", "socket_address"):
                    host, port = ipaddress.ip_address(socket["address"]), _get(socket, "port_value")
                    address = f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"
                    self._entries.setdefault(assignment, {}).setdefault(address, Entry(fields)).original()
                    self._keys.setdefault((assignment, address), []).append(keys)
        except (DocumentError, LookupError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(f"expected `resources` with endpoints, in JSON or YAML: {error}") from error

    def entries(self, assignment: str) -> Mapping[str, Entry]:
        """The servers with this `cluster_name`, by their "host:port"."""
        return self._entries.get(assignment, {})

    def change(self, entries: Mapping[ServerKey, Entry]) -> None:
        """Replace entries by `cluster_name` and address; raises `FileChangedError`, `OSError` or `ValueError`."""
        entries = {key: entry for key, entry in entries.items() if entry != self.entries(key[0]).get(key[1])}
        if not entries:
            return
        expected = copy.deepcopy(self._document)
        for (assignment, address), entry in entries.items():
            positions = self._keys.get((assignment, address), [])
            if len(positions) != 1:
                raise ValueError(f"{self._path}: expected {address} once, found it {len(positions)} times")
            parent = expected
            for key in positions[0][:-1]:
                parent = parent[key]
            parent[positions[0][-1]] = entry.fields
        # YAML reads JSON as well, but allows no tabs before values.
        text = self._text
        with suppress(yaml.YAMLError, ValueError):
            root = yaml.compose(text if self._is_yaml else text.replace("\t", " "), _LOADER)
            edits: list[tuple[int, int, str]] = []
            for (assignment, address), entry in entries.items():
                if node := below(root, *self._keys[assignment, address][0]):
                    edits += _edits(text, node, self._entries[assignment][address].fields, entry.fields)
            for begin, end, replacement in sorted(edits, reverse=True):
                text = text[:begin] + replacement + text[end:]
            if self._parse(text) == expected:
                self._replace(text)
                return
        addresses = listed(address for _, address in entries)
        raise ValueError(f"{self._path}: {addresses} cannot be changed alone: write the servers without references")

    def _parse(self, text: str) -> Any:  # noqa: ANN401 - any document
        """The document, in which references are replaced by copies of their values."""
        return json.loads(json.dumps(load_yaml(text), default=str)) if self._is_yaml else load_json(text)


def _lb_endpoints(document: Any) -> Iterator[tuple[str, _Keys, Mapping[str, Any]]]:  # noqa: ANN401 - any document
    """Each server's `cluster_name`, its place in the document, and its fields."""
    for number, resource in enumerate(document["resources"]):
        for locality, group in enumerate(_get(resource, "endpoints")):
            for position, fields in enumerate(_get(group, "lb_endpoints")):
                keys = ("resources", number, "endpoints", locality, _key(group, "lb_endpoints"), position)
                yield _get(resource, "cluster_name"), keys, fields


def _edits(text: str, node: yaml.Node, old: Any, new: Any) -> Iterator[tuple[int, int, str]]:  # noqa: ANN401 - any values
    """The begin, end and replacement of each part of the text that differs between two values of a node.

    New keys go before the others, so that deleting them restores the original text.
    """
    if old == new:
        return
    pairs = node.value if isinstance(node, yaml.MappingNode) and isinstance(new, dict) else []
    positions = [number for number, (key, _) in enumerate(pairs) if key.value in new]
    if not positions:
        yield node.start_mark.index, end_of(node), json.dumps(new)
        return
    first = pairs[0][0].start_mark
    indented = ("\r\n" if "\r\n" in text else "\n") + re.sub(r"\S", " ", text[first.index - first.column : first.index])
    is_flow, begins_line = getattr(node, "flow_style", False), first.line > node.start_mark.line
    separator = "," + (indented if begins_line else " ") if is_flow else indented
    added = (f"{json.dumps(key) if is_flow else key}: {json.dumps(new[key])}" for key in new if key not in old)
    yield first.index, first.index, "".join(pair + separator for pair in added)
    for number, (key, value) in enumerate(pairs):
        begin, end = key.start_mark.index, end_of(value)
        if key.value in new:
            yield from _edits(text, value, old[key.value], new[key.value])
        elif number < positions[-1]:
            yield begin, len(text) - len(text[end:].lstrip(", \t\r\n")), ""
        elif key.value in old:  # and not YAML's key for merging
            yield len(text[:begin].rstrip(", \t\r\n")), end, ""
