"""A snapshot of the durable state stays as it was, while the governor goes on."""

from fleet_stage import FleetStage

from state.action import Isolate, Pause
from state.journal.snapshot import snapshot_of


def test_later_events_do_not_change_a_snapshot():
    """Each snapshot has the bytes of the state at its time, through an isolation, a pause and their ends."""
    stage = FleetStage(8, services=["shop", "api"])
    stage.tick(20)
    taken = []
    for command in (Isolate(stage.latest.topology.nodes[0], 10.0), Pause(10.0, "shop"), Pause(10.0)):
        assert stage.command(command).accepted
        for _ in range(13):
            taken.append((snapshot_of(stage.state), stage.state.snapshot()))
            stage.tick(1)
    assert len({expected for _, expected in taken}) > 3
    assert [snapshot.snapshot() for snapshot, _ in taken] == [expected for _, expected in taken]
