"""Real clusters in which one group has a wrong clock, or the data of another chain."""

import shutil
import time
from pathlib import Path

import pytest

from flashblocks.actors.component.fault_points import CLOCK, FAULT_POINTS_VARIABLE
from tests.system.private_cluster import call, cluster, run, wait_for_status

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]


def set_clock(directory, processes, error_s):
    for process in processes:
        (directory / f"{process['pid']}.{CLOCK}").write_text(str(error_s))


def head_lead_s(endpoints):
    return int(call(endpoints["rpc"]["http"], "eth_getBlockByNumber", "latest", False)["timestamp"], 16) - time.time()


def test_wrong_clock_costs_its_group_the_leadership_and_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv(FAULT_POINTS_VARIABLE, str(tmp_path))
    with cluster(tmp_path / "data", "--groups", 3, "--proxies", 1) as (endpoints, _):
        for error_s, words in ((300, "s ahead of the majority's"), (-300, "s behind the majority's")):
            _, status = wait_for_status(lambda status: status["advancing"] and not status["warnings"])
            (wrong,) = (group for group in status["groups"] if group["name"] == status["leader"]["group"])
            set_clock(tmp_path, wrong["actors"].values(), error_s)
            exit_status, status = wait_for_status(
                lambda status, wrong=wrong: status["advancing"] and status["leader"]["group"] != wrong["name"]
            )
            (warning,) = status["warnings"]
            assert exit_status == 0 and f"the clock of {wrong['name']} is " in warning
            assert f"{words}, so the group does not lead" in warning
            metrics = run("metrics").stdout.splitlines()
            (line,) = (
                each for each in metrics if each.startswith("flashblocks_clock_offset") and wrong["name"] in each
            )
            assert 'host="127.0.0.1"' in line and float(line.split()[-1]) == pytest.approx(error_s, abs=1)
            assert head_lead_s(endpoints) < 6
            set_clock(tmp_path, wrong["actors"].values(), 0)


def test_two_groups_with_different_clocks_are_both_named(tmp_path, monkeypatch):
    monkeypatch.setenv(FAULT_POINTS_VARIABLE, str(tmp_path))
    with cluster(tmp_path / "data", "--groups", 2, "--proxies", 1):
        _, status = wait_for_status(lambda status: status["advancing"])
        set_clock(tmp_path, status["groups"][1]["actors"].values(), -300)
        _, status = wait_for_status(lambda status: str(status).count("the voters' clocks differ") >= 2)
        assert "the groups' clocks differ by" in str(status["warnings"])
        assert "the majority's" not in str(status) and "wrong_clock" not in str(status)


@pytest.mark.parametrize("part", ["sequencer-0/conductor/raft", "ingress-0/ingress"])
def test_directory_of_another_chain_from_the_same_genesis_is_refused(tmp_path, part):
    first, second = tmp_path / "first", tmp_path / "second"
    options = ("--groups", 1, "--proxies", 1)
    with cluster(first, *options):
        pass
    with cluster(second, *options, "--genesis", first / "genesis.json"):
        pass
    shutil.rmtree(second / part)
    shutil.copytree(first / part, second / part)
    before = {path: path.stat().st_mtime_ns for path in Path(second).rglob("*") if path.is_file()}
    done = run("up", "--data-dir", second, "--detach", check=False)
    assert done.returncode != 0 and f"{second / part} holds the data of another chain" in done.stderr
    assert {path: path.stat().st_mtime_ns for path in Path(second).rglob("*") if path.is_file()} == before
