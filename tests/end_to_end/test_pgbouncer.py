"""IACE heals a real PgBouncer through the example's adapter, as docs/healing/recipes.md describes it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.real.child_process import find_program
from testbed.real.pooled_database import EXAMPLES, Load, PooledDatabase
from testbed.real.waiting import until

pytestmark = [
    pytest.mark.proof,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(find_program, ("pgbouncer", "pgbench"))), reason="needs PgBouncer and PostgreSQL"),
]


def test_an_approved_search_and_submitted_values_size_the_pool(tmp_path):
    def iace(*arguments):
        command = [Path(sys.executable).with_name("iace"), *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    def proposals(status):
        return json.loads(iace("proposals", "list", "--status", status, "--format", "json").stdout)

    assert len((EXAMPLES / "pgbouncer_adapter.py").read_text().splitlines()) < 80
    with PooledDatabase(tmp_path) as database:
        database.resize(5)
        database.set_load(Load())
        daemon = database.govern(interval_s=0.5, settings='mode = "approve"')
        database.set_load(Load(work_ms=120))
        (proposal,) = until(lambda: proposals("proposed"), daemon.output, patience_s=120.0)
        assert database.pool_size == 5
        assert iace("explain", "wait_ms").returncode == 0

        assert iace("proposals", "approve", proposal["id"]).returncode == 0
        until(lambda: proposals("verified"), daemon.output, patience_s=600.0)
        healed_size = database.pool_size
        assert database.violation(6.0) < 0.3  # 6 without healing
        assert f"default_pool_size = {healed_size} " in iace("status").stdout

        too_small = iace("proposals", "try", "default_pool_size=2")
        assert too_small.returncode == 1
        assert "wait_ms" in too_small.stdout
        assert database.pool_size == healed_size
