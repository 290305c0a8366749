"""Records the journal of each kind of trial and of each cause of a rollback, as text that a diff can show.

python tests/support/trial_records.py [NAME ...]    # writes tests/data/trials/NAME.txt again
"""

import sys
from dataclasses import replace
from pathlib import Path

from governor_stage import governing
from steered_stage import CALM, SteeredStage, drift

from metrics.parameters import Parameters
from state.action import RELOAD, DecideProposal, Reply, TryParameters
from state.governor_inputs import ConfigReloaded, InvariantBroken, ProposalWritten
from state.machine.event import EventKind as E
from testbed.cluster.own_system_runs import GovernedSystem
from testbed.cluster.own_systems import Gauge, Knob, OwnDesign, OwnSystem, Trouble
from testbed.cluster.unfamiliar import Design
from testbed.cluster.unfamiliar_runs import GovernedCluster

DIRECTORY = Path(__file__).resolve().parents[1] / "data" / "trials"
SHOWN = ("direction", "to", "reason", "fault", "healed", "improved", "interrupted", "replaced")
OMITTED = (E.RUN_STARTED, E.PHASE_PASSED, E.ACTION_APPLIED, E.TRIAL_APPLIED)
SHAPE = {"best": 0.3, "later_best": 0.6, "reach": 0.12, "power": 1.5, "other_side": 1}
WORKERS = Knob("workers", 2, 128, is_logarithmic=True, is_whole=True, kpi="latency", **SHAPE)
CACHE = Knob("cache", 0, 500, is_logarithmic=False, is_whole=False, kpi=None, **SHAPE | {"later_best": 0.3})
LATENCY = Gauge("latency", 200.0, is_minimum=False, headroom=1.6, noise=0.04, smoothing_ticks=1)
PROGRAM = OwnDesign(1, (WORKERS, CACHE), (LATENCY,), Trouble.JUMP, 40, length_ticks=0, fault_strain=0.0, delay=0)

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__.replace("_", "-")] = function
    return function


def program(design=PROGRAM, **sections):
    return GovernedSystem(OwnSystem(design), **sections)


def steered():
    stage = SteeredStage(drift(0.2))
    stage.until(E.TRIAL_APPLIED)
    return stage


def approve(stage, direction, parameters):
    stage.submit(ProposalWritten("p-1", "00" * 32, parameters=parameters, direction=direction))
    assert stage.command(DecideProposal("p-1", approve=True)).accepted


@scenario
def search_check_and_return():
    return program().run(1100)


@scenario
def late_search():
    return program(replace(PROGRAM, knobs=(WORKERS,), delay=40)).run(600)


@scenario
def fruitless_search():
    return program(replace(PROGRAM, knobs=(CACHE,), trouble=Trouble.LASTING, fault_strain=3.0)).run(700)


@scenario
def approved_search():
    stage = program(plant={"mode": "approve"}).run(120)
    approve(stage, "approved_search", {"workers": 10.0})
    return stage.run(450)


@scenario
def submitted_values():
    stage = program(plant={"mode": "approve"}).run(120)
    for workers in (4.0, 24.0):
        stage.command(TryParameters({"workers": workers}))
        stage.tick(300)
    return stage


@scenario
def restart_in_a_search():
    stage = program()
    stage.until(E.TRIAL_APPLIED)
    stage.restart()
    stage.tick(20)
    return stage


@scenario
def harmful_values_taken_back():
    stage = GovernedCluster(Design(trouble_tick=60))
    stage.until(E.TRIAL_KEPT, 1200)
    cluster = stage.cluster
    cluster.design = replace(cluster.design, second_tick=cluster.tick, second_best=(0.55, 0.65))
    stage.tick(400)
    return stage


@scenario
def steering_reload_and_return():
    stage = steered()
    stage.governor.configure(stage.settings)
    stage.submit(ConfigReloaded("00", (), RELOAD, stage.now_s))
    stage.environment = drift(0.3)
    stage.tick(100)
    stage.environment = CALM
    stage.tick(200)
    return stage


@scenario
def approved_model_values():
    stage = SteeredStage()
    stage.tick(30)
    approve(stage, "forecast", {"lambda1": 0.4})
    stage.tick(60)
    return stage


@scenario
def supply_step():
    stage = governing(50, 7)
    stage.kpis |= {"burned": 9000.0, "gas_target": 0.935, "supply": 0.95 * 50 * 500_000}
    stage.tick(400)
    return stage


@scenario
def saving():
    stage = governing(50, 7)
    stage.environment = CALM
    stage.plant.parameters = Parameters(lambda1=0.8, lambda2=0.8)
    stage.until(E.TRIAL_ROLLED_BACK)
    stage.until(E.TRIAL_STARTED)
    stage.kpis["action_cost"] = 0.012
    stage.tick(100)
    return stage


@scenario
def refused_step():
    stage = SteeredStage(drift(0.2))
    stage.plant.replies = [Reply.REFUSED]
    stage.tick(60)
    return stage


@scenario
def unseen_step():
    stage = SteeredStage(drift(0.2))
    stage.plant.obeys = False
    stage.tick(200)
    return stage


@scenario
def values_of_a_person():
    stage = steered()
    stage.plant.parameters |= {"lambda2": 0.99}
    stage.tick(5)
    return stage


@scenario
def bad_node():
    stage = steered()
    stage.make_bad("n0", gravity=4.0)
    stage.tick(20)
    return stage


@scenario
def doubted_sensors():
    stage = steered()
    stage.disagreement = 0.1
    stage.tick(40)
    return stage


@scenario
def unknown_kpis():
    stage = steered()
    stage.kpis["delta_entropy"] = float("nan")
    stage.tick(40)
    return stage


@scenario
def failed_rollback():
    stage = steered()
    stage.plant.obeys = False
    stage.submit(InvariantBroken("quorum_holds", "c0 keeps 2"))
    stage.tick(20)
    stage.plant.obeys = True
    stage.tick(40)
    return stage


def record(name):
    """One line for each event of a scenario, and one with the guards that have held trials back."""
    stage = SCENARIOS[name]()
    lines = []
    for event in stage.events:
        if event.kind not in OMITTED:
            fields = (f"{field}={event.data[field]}" for field in SHOWN if event.data.get(field))
            lines.append(" ".join((f"{event.at_s:g}", event.kind, *fields)))
    guards = dict.fromkeys(refusal.guard for refusal in stage.refusals if refusal.rule == "heal")
    return "\n".join((*lines, f"guards: {', '.join(guards) or 'none'}", ""))


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    for name in sys.argv[1:] or SCENARIOS:
        (DIRECTORY / f"{name}.txt").write_text(record(name), encoding="utf-8")
