"""Slow disks in production, from Lu et al., "Perseus" (FAST 2023): the twelve disks of a host are peers."""

import csv
import gzip
import json

import pytest

from controller.cli import main
from testbed.repository import SHARED

DAY = SHARED / "bench" / "data" / "perseus" / "2022-07-22.csv.gz"


def named(hosts, path, capsys):
    """The disks of these hosts that a backtest of one day isolates or reports, with the times."""
    with gzip.open(DAY, "rt", encoding="utf-8") as source, path.open("w", encoding="utf-8", newline="") as target:
        writer = csv.writer(target)
        writer.writerow(["time", "service", "node", "latency"])
        for row in csv.DictReader(source):
            at_s = row.pop("time")
            disks = [(name.partition("-")[0], name, value) for name, value in row.items()]
            writer.writerows((at_s, *disk) for disk in disks if disk[0] in hosts)
    assert main(["backtest", "--from", str(path), "--format", "json"]) == 0
    (outcome,) = json.loads(capsys.readouterr().out)["configurations"]
    decisions = outcome["decisions"]
    in_incidents = [suspect["node"] for incident in outcome["incidents"] for suspect in incident["suspects"]]
    disks = [(period["node"], period["since_s"]) for period in outcome["tolerated"]]
    disks += [(own["subject"], own["at_s"]) for own in decisions if own["kind"] == "ISOLATION_INTENDED"]
    assert sorted(in_incidents) == sorted({disk for disk, _ in disks}), "each bad disk is in one incident"
    return [(disk.split("/")[-1], at_s) for disk, at_s in disks]


@pytest.mark.proof
@pytest.mark.skipif(not DAY.exists(), reason="the shared benchmark data are not here")
def test_only_the_labelled_disks_are_named_whatever_else_the_file_holds(tmp_path, capsys):
    of_all = named({f"host_{number}" for number in range(1, 31)}, tmp_path / "disks.csv", capsys)
    assert {disk for disk, _ in of_all} == {"host_22-disk11", "host_25-disk8"}
    alone = named({"host_25"}, tmp_path / "disks.csv", capsys)
    assert alone[0] == next(own for own in of_all if own[0] == "host_25-disk8")
