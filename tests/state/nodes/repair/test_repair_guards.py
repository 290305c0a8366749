"""Each guard of repairs refuses just beyond its limit, and agrees just within it; the checks are called directly."""

import pytest
from repair_scene import NOW_S, drained, repair, scene

from state.action import ExemptionKind, Readiness
from state.journal.records import Exemption, IneffectiveIsolation, PauseRecord, ServiceRecord
from state.journal.repair_records import RepairStage
from state.nodes.evidence.start_watch import Downtime
from state.nodes.guards import guards
from state.nodes.guards.candidate import Origin
from state.nodes.guards.guards import Guard
from state.nodes.repair_policy.command_line import Target, command_line, empty_placeholders, is_safe
from state.nodes.repair_policy.reach import Reach

N0 = frozenset({"n0"})
NEIGHBOUR = {"addresses": {"n1": "host0:81"}}
IN_STAFF_TOO = {"addresses": {"n10": "host0:80"}}
STICKY = {"servers": {"keeping_clients": N0}}
MANY_CLIENTS = {"servers": {"keeping_clients": N0, "hitting_many_clients": N0}}
WITH_SESSIONS = {"servers": {"with_sessions": N0}, "remaining": [0]}
FAILS = {"probes": {"n0": Readiness.FAILS}}
RESTARTS_STOPPED = {"restart_stopped": True}
DEPLOYED = ServiceRecord(deployment=PauseRecord("ops", "a release", NOW_S - 60, NOW_S + 60))
SPARED = IneffectiveIsolation("c0", ["errors"], NOW_S - 5, NOW_S + 60, 0.1, 0.1, 0.01)


def state(**fields):
    return {"state": fields}


def repairs(**records):
    return state(repairs=records)


def exempt(node, left_s):
    return state(exemptions={node: Exemption(ExemptionKind.VETO, "ada", "", 0.0, NOW_S + left_s)})


def down(for_s, *, has_served=True, check="hanging_check"):
    return {"down": {"n0": Downtime(NOW_S - for_s, has_served)}, "servers": {check: N0}, **state(nodes={})}


def given_up(for_s, **fields):
    return repairs(n0=repair(RepairStage.ABANDONED, for_s, **fields))


def unjudged(for_s):
    return state(nodes={"n0": drained(for_s, signals=["errors"], offences=2)})


DRAINING = repairs(n0=repair(RepairStage.DRAINING))
# A guard, a scene in which it refuses, and a similar one in which all guards agree.
CASES = [
    (Guard.PAUSED, {"stopped_by": Guard.PAUSED}, {}),
    (Guard.EMPTY_PLACEHOLDER, {"addresses": {"n0": ":80"}}, {"addresses": {"n0": "a:80"}}),
    (Guard.EMPTY_PLACEHOLDER, {"addresses": {"n0": "a"}, "evidence": ("dump", "{{port}}")}, {"addresses": {"n0": "a"}}),
    (Guard.UNSAFE_NAME, {"addresses": {"n0": "[-oProxyCommand=x]:80"}}, {"addresses": {"n0": "[::1]:80"}}),
    (Guard.REPAIR_NO_HELP, {"step": 3}, {"step": 2}),
    (Guard.LEFT_TO_OPERATOR, exempt("n0", 1), exempt("n0", 0)),
    (Guard.LEFT_TO_OPERATOR, exempt("n1", 1) | NEIGHBOUR, exempt("n1", 1)),
    (Guard.LEFT_TO_OPERATOR, {"held": ["n1"]} | NEIGHBOUR, {"held": ["n1"]}),
    (Guard.LEFT_TO_OPERATOR, state(nodes={"n0": drained(by="ada")}), {}),
    (Guard.LEFT_TO_OPERATOR, state(nodes={"n0": drained(flapping=True)}), {}),
    (Guard.SERVES_ELSEWHERE, DRAINING | NEIGHBOUR, DRAINING),
    (Guard.SERVES_ELSEWHERE, DRAINING | IN_STAFF_TOO, DRAINING | IN_STAFF_TOO | {"idle": [1]}),
    (Guard.REPAIR_DEPLOYMENT, state(services={"shop": DEPLOYED}), state(services={"staff": DEPLOYED})),
    (Guard.REPAIR_DEPLOYMENT, state(services={"staff": DEPLOYED}) | IN_STAFF_TOO, IN_STAFF_TOO),
    (Guard.REPAIR_DEPLOYMENT, {"up_s": 59.0}, {"up_s": 60.0}),
    (Guard.SHARED_CAUSE, state(wells={"n1", "n2", "n3", "n4"}), state(wells={"n1", "n2", "n3"})),
    (Guard.SHARED_CAUSE, state(spared={"n0": SPARED}), state(spared={"n1": SPARED})),
    (
        Guard.SHARED_CAUSE,
        state(wells={"n1"}, repairs={"n1": repair(RepairStage.NOT_HELPED, 599, failed_steps=1)}),
        state(wells={"n1"}, repairs={"n1": repair(RepairStage.NOT_HELPED, 600, failed_steps=1)}),
    ),
    (Guard.REPAIR_GIVEN_UP, given_up(599, has_worked=False), given_up(600, has_worked=False)),
    (Guard.REPAIR_GIVEN_UP, given_up(1, neighbours=["n1"]), given_up(1)),
    (Guard.LEFT_STOPPED, down(300, check="stopped"), down(300)),
    (Guard.LEFT_STOPPED, {"probes": {"n0": Readiness.REFUSES}}, FAILS),
    (Guard.NOT_CRASHED, down(300, has_served=False), down(300)),
    (Guard.NOT_CRASHED, down(300, check="failing_check"), down(300)),
    (Guard.AWAITS_SUPERVISOR, down(299), down(300)),
    (Guard.STARTING, {"servers": {"unavailable": N0}}, {"servers": {"unavailable": N0}, **FAILS}),
    (Guard.STARTING, {"probes": {"n0": Readiness.LOADING}}, {"probes": {"n0": Readiness.FAILS}}),
    (Guard.STARTING, {"probes": {"n0": Readiness.REFUSES}} | RESTARTS_STOPPED, {"probes": {"n0": Readiness.HANGS}}),
    (Guard.STARTING, {"servers": {"stopped": N0}} | RESTARTS_STOPPED, {"servers": {"hanging_check": N0}}),
    (Guard.STARTING, {"probes": {"n1": Readiness.LOADING}} | NEIGHBOUR, {"probes": {"n1": Readiness.LOADING}}),
    (Guard.STILL_USED, {"remaining": [0]}, {"remaining": [1]}),
    (Guard.STILL_USED, {"remaining": [1]} | NEIGHBOUR, NEIGHBOUR),
    (Guard.STILL_USED, WITH_SESSIONS, WITH_SESSIONS | FAILS),
    (Guard.STILL_USED, WITH_SESSIONS | FAILS | DRAINING, FAILS | DRAINING),
    (Guard.DRAIN_NOT_JUDGED, unjudged(44) | {"step": 2}, unjudged(45) | {"step": 2}),
    (Guard.DRAIN_NOT_JUDGED, unjudged(1) | STICKY, unjudged(1)),
    (Guard.MAY_BE_CLIENT, STICKY, STICKY | {"probes": {"n0": Readiness.FAILS}}),
    (Guard.MAY_BE_CLIENT, MANY_CLIENTS, MANY_CLIENTS | state(nodes={"n0": drained(offences=2)})),
    (Guard.MAY_BE_CLIENT, STICKY | state(nodes={"n0": drained(offences=2)}), STICKY | FAILS),
    (
        Guard.MAY_BE_CLIENT,
        unjudged(50) | {"servers": {"keeping_clients": N0, "in_maintenance": N0}},
        unjudged(50) | MANY_CLIENTS,
    ),
    (Guard.OTHER_REPAIR, repairs(n1=repair(RepairStage.ON_TRIAL, ran_ago_s=[70])), repairs(n1=repair())),
    (Guard.SERVER_REPAIRS, repairs(n0=repair(ran_ago_s=[3599, 9, 8])), repairs(n0=repair(ran_ago_s=[3600, 9, 8]))),
    (Guard.SERVER_REPAIRS, repairs(n1=repair(ran_ago_s=[9] * 3)) | NEIGHBOUR, repairs(n1=repair(ran_ago_s=[9] * 3))),
    (Guard.SERVICE_REPAIRS, repairs(n1=repair(ran_ago_s=[9] * 10)), repairs(n1=repair(ran_ago_s=[9] * 9))),
    (Guard.REPAIR_OBSERVED, {"mode": "observe"}, {"mode": "observe", "origin": Origin.OPERATOR}),
    (Guard.REPAIR_APPROVAL, {"mode": "approve"}, {"mode": "approve", "origin": Origin.APPROVAL}),
]
EVEN_FOR_OPERATORS = {
    *(Guard.PAUSED, Guard.EMPTY_PLACEHOLDER, Guard.UNSAFE_NAME),
    *(Guard.REPAIR_NO_HELP, Guard.SERVES_ELSEWHERE, Guard.OTHER_REPAIR),
}


def refusing_guard(facts):
    refusal = guards.forbid_repair(scene(**facts).candidate)
    return refusal and refusal.guard


@pytest.mark.parametrize(("guard", "beyond", "within"), CASES)
def test_a_guard_refuses_from_its_limit_on(guard, beyond, within):
    """An operator's order passes it, unless it protects other servers or the command line."""
    assert (refusing_guard(beyond), refusing_guard(within)) == (guard, None)
    assert refusing_guard(beyond | {"origin": Origin.OPERATOR}) == (guard if guard in EVEN_FOR_OPERATORS else None)


def test_every_guard_of_repairs_has_a_case():
    """A new guard needs a row in `CASES`."""
    assert {guard for guard in Guard if guard.row.repair} <= {guard for guard, *_ in CASES}


@pytest.mark.parametrize("field", Target._fields)
@pytest.mark.parametrize("text", ["a;reboot", "a b", "a$(x)", "a`x`", "a|b", "a\n", "a'", "a*", "-a", "a/-b", "a/../b"])
def test_a_name_must_be_plain_to_its_end(field, text):
    """A shell behind ssh would interpret the rest."""
    plain = Target("shop/web-1", "shop", "10.0.0.1:80")
    assert (is_safe(("restart",), plain), is_safe(("restart",), plain._replace(**{field: text}))) == (True, False)


@pytest.mark.parametrize(
    ("word", "name", "address"),
    [
        ("{{host}}", "a", "]-x:80"),
        ("{{host}}", "a", "root@b:80"),
        ("/run/.{{name}}/x", ".", "a:80"),
        ("{{port}}-x", "a", "a"),
    ],
)
def test_an_argument_is_checked_after_it_is_filled_in(word, name, address):
    """Each of these values is plain by itself."""
    assert not is_safe(("restart", word), Target(name, "shop", address))


def test_a_unix_socket_has_neither_host_nor_port():
    """A program without placeholders gets its path."""
    target = Target("web1", "shop", "unix:/run/web1")
    assert empty_placeholders(("x", "{{host}}:{{port}}", "{{name}}"), target) == ["host", "port"]
    assert command_line(("x",), target) == ("x", "web1", "unix:/run/web1")


@pytest.mark.parametrize(
    ("word", "others"),
    [
        ("{{name}}", ["staff/web1"]),
        ("{{address}}", ["staff/web1"]),
        ("{{host}}", ["db/proxy", "shop/web2", "staff/web1"]),
        ("{{service}}", ["db/proxy", "shop/web2", "shop/web3", "staff/web1"]),
    ],
)
def test_a_program_reaches_equal_command_lines_and_equal_addresses(word, others):
    """The service db has its own program, so only its server with the address of web2 is reached."""
    addresses = {"shop/web1": "a:1", "shop/web2": "a:2", "shop/web3": "b:1", "staff/web1": "a:1"}
    addresses |= {"db/main": "a:3", "db/proxy": "a:2"}
    servers = [Target(name, name.partition("/")[0], address) for name, address in addresses.items()]
    program = ("restart", word)
    assert Reach(program, servers, {"shop": [program], "db": [("restart", "db", word)]}).others(servers[0]) == others
