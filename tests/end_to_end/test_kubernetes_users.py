"""What users get from a cluster whose pods really serve, and whether IACE's claims about that are true."""

from functools import partial

import pytest

from testbed.audit.checks import violations
from testbed.real.serving_cluster import manual, situations
from testbed.real.serving_cluster.cluster import PROGRAMS, run_in_cluster

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]


@pytest.fixture
def audited(need_programs, tmp_path):
    """Runs cases, checks what must hold for all of them, and returns their outcomes."""
    need_programs(*PROGRAMS)

    def run(cases):
        outcomes = run_in_cluster(partial(situations.run, cases, 1), tmp_path)
        for outcome in outcomes:
            findings = (violations(outcome.record), outcome.healthy_pods_marked, outcome.lost_labels)
            assert findings == ([], 0, set()), outcome.case.title
        return outcomes

    return run


def test_users_lose_three_quarters_fewer_requests(audited):
    """That holds for a bad pod of two, a bad pod of six, and a bad node of four without a cordon."""
    for outcome in audited(situations.COMPARED):
        unaided, governed = outcome.lost
        assert governed <= unaided / 4, outcome.case.title
        assert outcome.bad_pods_left == 0


def test_people_and_budgets_are_respected(audited):
    """A StatefulSet keeps its pod. So does a budget that refuses, and the status then names that budget."""
    outcomes = audited(situations.DISTURBED)
    assert {outcome.case.name for outcome in outcomes if outcome.bad_pods_left} == {"stateful", "refusing"}
    assert "forbids every eviction" in " ".join(outcomes[-1].status.split())


def test_pods_own_metrics_claim_no_more_than_they_show(audited):
    """Reset connections are no sign of health. A Service that is labelled after `iace init` is governed too."""
    resetting, later = audited(situations.SCRAPED)
    assert all(claim.admits_blind_spot or claim.error_ratio is None for claim in resetting.record.claims)
    assert later.bad_pods_left == 0


def test_manual_can_be_followed(need_programs, tmp_path):
    """The page's commands install IACE, cordon a bad node, keep the history, and leave nothing behind."""
    need_programs(*PROGRAMS)
    printed = run_in_cluster(manual.follow, tmp_path)
    assert "they name 6 of 6 servers" in printed["doctor"]
    assert "iace approve shop-node-" in printed["status with the permission"]
