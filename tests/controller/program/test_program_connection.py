"""The connection tells a program from a QECS cluster, and reads a program's KPIs and parameters with care."""

import math
from contextlib import ExitStack, closing

import pytest

from controller.cluster.http_system import http_plant
from controller.config import loader
from controller.config.identification import identified, presumed
from controller.loop.system_kind import system_of
from controller.runtime.doctor_findings import CheckFailedError
from controller.runtime.system_names import PROGRAM
from metrics.errors import ConfigInvalidError
from metrics.observation import Capability
from testbed.real.served_program import ServedProgram

DEADLINE_S = 60.0
AT_MOST = {"side": "at_most", "healthy": 40.0}
POOL = {"min": 2, "max": 80, "whole": True}
CLUSTER = "qecs 1.5"


def configured(url="http://program.invalid", kpi=None, parameters=None):
    plant = {"kind": "http", "url": url, "connect_s": DEADLINE_S}
    return loader.load(None, {"plant": plant, "kpi": kpi or {"wait": AT_MOST}, "parameters": parameters or {}}, {})


@pytest.fixture
def connect():
    """Call it with the published KPIs, for a server and its connected adapter."""

    def connected(kpis, *, declared=("wait",), parameters=None, routes=None):
        server = stack.enter_context(ServedProgram(lambda _: kpis, parameters or {"pool": 5}))
        server.routes |= routes or {}
        config = configured(server.url, dict.fromkeys(declared, AT_MOST))
        plant = stack.enter_context(closing(http_plant(config, deadline_s=DEADLINE_S)))
        plant.connect(DEADLINE_S)
        return server, plant

    with ExitStack() as stack:
        yield connected


@pytest.mark.parametrize(
    ("kpis", "declared", "capabilities", "is_program"),
    [
        ({"wait": 3}, ["wait"], None, True),
        ({"wait": None}, ["wait"], None, True),
        ({}, ["wait"], None, True),
        ({"wait": 3, "undeclared": 1, "safe_mode": "off", "status": "CRITICAL"}, ["wait"], None, True),
        ({"coherence": 3, "gas": "7"}, ["coherence", "gas"], None, True),
        ({"wait": 3}, ["wait"], ["parameters", "trials"], True),
        ({"wait": 3}, ["wait"], ["parameters", "transactions"], False),
        ({"wait": 3, "gas": 0.97}, ["wait"], None, False),
        ({"wait": 3, "gas": None}, ["wait"], None, False),
        ({"coherence": 3, "cs": 0.97}, ["coherence"], None, False),
    ],
)
def test_a_program_has_only_declared_kpis_and_no_ledger(connect, kpis, declared, capabilities, is_program):
    routes = {"/capabilities": capabilities and {"capabilities": capabilities}}
    _, plant = connect(kpis, declared=declared, routes=routes)
    assert (plant.info.system == PROGRAM) is is_program
    assert (plant.info.capabilities == {Capability.PARAMETERS}) is is_program


def test_a_cluster_that_restarts_without_its_kpis_stays_a_cluster(connect):
    kpis = {"wait": 3, "gas": 0.97}
    _, plant = connect(kpis)
    del kpis["gas"]
    assert plant.connect(DEADLINE_S).system != PROGRAM


@pytest.mark.parametrize("others", [{}, {"gas": 0.97}], ids=["program", "cluster"])
@pytest.mark.parametrize(
    ("sent", "value", "cause"),
    [
        (20.1, 20.1, None),
        ("20.1", 20.1, None),
        (" -2e3 ", -2000.0, None),
        (1e308, 1e15, None),
        (-(10**400), -1e15, None),
        ("1e999", 1e15, None),
        (None, math.nan, "is null"),
        (math.nan, math.nan, "is null"),
        ("NaN", math.nan, "is no number, but 'NaN'"),
        ("20 ms", math.nan, "is no number, but '20 ms'"),
        ("1_0", math.nan, "is no number, but '1_0'"),
        (True, math.nan, "is no number, but True"),
        ([20], math.nan, "is no number, but [20]"),
    ],
    ids=lambda value: str(value)[:12],
)
def test_a_declared_reading_is_checked_and_bounded(connect, others, sent, value, cause):
    _, plant = connect({"wait": sent, **others}, parameters={"pool": sent})
    (observation,) = plant.observe(DEADLINE_S)
    assert observation.kpis["wait"] == pytest.approx(value, nan_ok=True)
    assert observation.unreadable.get("wait") == cause
    assert observation.parameters.as_dict() == ({} if cause else {"pool": value})


def test_a_write_keeps_the_form_of_each_parameter(connect):
    server, plant = connect({"wait": 3}, parameters={"pool": "5", "alpha": "0.5", "huge": 1e308, "mode": "fast"})
    assert plant.parameters() == {"pool": 5.0, "alpha": 0.5, "huge": 1e15}
    plant.apply(plant.parameters() | {"pool": 8.0, "alpha": 0.25}, key="write", epoch=1)
    assert server.parameters == {"pool": "8", "alpha": "0.25", "huge": 1e308, "mode": "fast"}


@pytest.mark.parametrize(
    ("kpis", "shown", "finding"),
    [
        ({"waits": 3}, {"pool": 5}, "wait is missing; did you mean waits"),
        ({"wait": None}, {"pool": 5}, "wait is null"),
        ({"wait": "slow"}, {"pool": 5}, "wait is no number, but 'slow'"),
        ({"wait": 3}, {"pools": 5}, "pool is missing; did you mean pools"),
        ({"wait": 3}, {"pool": "auto"}, "pool is no number, but 'auto'"),
        ({"wait": 3}, {"pool": 1e308}, "outside its range"),
    ],
)
def test_the_doctor_names_what_cannot_be_read(kpis, shown, finding):
    with ServedProgram(lambda _: kpis, shown) as server, pytest.raises(CheckFailedError, match=finding):
        system_of(configured(server.url, parameters={"pool": POOL}).as_program()).check_plant()


@pytest.mark.parametrize(
    ("declarations", "problem"),
    [
        ({"kpi": {"gas": AT_MOST}}, "kpi.gas: IACE knows the side"),
        ({"parameters": {"alpha": {"min": 1, "max": 500}}}, "parameters.alpha: expected a range within 0 to 2"),
        ({"parameters": {"alpha": {"min": 0, "max": 2, "whole": True}}}, "is no whole number"),
    ],
)
def test_a_cluster_refuses_what_only_a_program_may_declare(declarations, problem):
    """The file is accepted, and refused at the connection. Even a former cluster is then presumed to be a program."""
    config = configured(**declarations)
    assert identified(config, PROGRAM).is_program
    assert presumed(config, CLUSTER).is_program
    with pytest.raises(ConfigInvalidError, match=problem):
        identified(config, CLUSTER)


@pytest.mark.parametrize(
    ("declarations", "problem"),
    [
        ({"kpi": {"wait": AT_MOST, "gas": {"healthy": 0.92}}}, "kpi.gas: a KPI of your own needs its side"),
        ({"parameters": {"pool": POOL, "lambda1": {}}}, "parameters.lambda1: a parameter of your own needs min"),
    ],
)
def test_only_a_cluster_has_defaults_for_its_names(declarations, problem):
    config = configured(**declarations)
    assert not identified(config, CLUSTER).is_program
    assert not presumed(config).is_program
    with pytest.raises(ConfigInvalidError, match=problem):
        identified(config, PROGRAM)


@pytest.mark.parametrize(("former", "is_program"), [(None, True), (PROGRAM, True), (CLUSTER, False)])
def test_a_server_that_is_down_is_presumed_to_be_what_it_was(former, is_program):
    assert presumed(configured(), former).is_program is is_program
