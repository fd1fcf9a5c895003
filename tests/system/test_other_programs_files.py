"""A real cluster with a project's directory as its data directory leaves that project's files alone."""

import os
import time
from pathlib import Path

import pytest

from flashblocks.tracing.disk_budget import LOGS_BYTES_MAX
from tests.system.command_line import running_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(600)]

OTHERS = ("logs/shop-20261231.log", "logs/builder-20261231.log", "proxy-1/nginx.conf", "app/web/traces/span-1.jsonl")
SIZE_BYTES = 3 * LOGS_BYTES_MAX


def test_up_scale_a_pattern_of_drills_and_down_change_no_other_file(tmp_path: Path) -> None:
    others = [tmp_path / name for name in OTHERS]
    for path in others:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.truncate(path, SIZE_BYTES)
        os.utime(path, (time.time() - 7200,) * 2)
    with running_cluster("--data-dir", tmp_path, "--groups", 1, "--proxies", 1, "--no-page") as cluster:
        cluster.run("scale", "--proxies", "2")
        assert (tmp_path / "proxy-1" / "websocket-proxy").exists()
        cluster.run("scale", "--proxies", "1")
        assert os.listdir(tmp_path / "proxy-1") == ["nginx.conf"]
        refused = cluster.run("drill", "run", "kill-gc?", check=False)
        assert (refused.returncode, "cannot be undone" in " ".join(refused.stderr.split())) == (2, True)
    assert [path.stat().st_size for path in others] == [SIZE_BYTES] * len(others)
