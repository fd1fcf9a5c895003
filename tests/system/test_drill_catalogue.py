"""Every drill of the catalogue passes on a cluster of its own."""

import json
import re
from pathlib import Path

import pytest

from flashblocks.chaos.drills.catalogue import CATALOGUE
from tests.system.command_line import flashblocks

DRILL_S_MAX = 1500


@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.timeout(DRILL_S_MAX + 60)
@pytest.mark.parametrize("name", CATALOGUE)
def test_drill_passes(name: str, tmp_path: Path, private_run_root: Path) -> None:
    words = ("drill", "run", name, "--json", "--report", str(tmp_path))
    run = flashblocks(*words, root=private_run_root, check=False, timeout_s=DRILL_S_MAX)
    if skipped := re.search(rf"cannot run {name} on this cluster: (.*)", run.stderr):
        pytest.skip(skipped[1])
    assert run.returncode == 0, f"{run.stdout}{run.stderr}"
    assert [result["verdict"] for result in json.loads(run.stdout)] == ["pass"]
