"""On the fixture's development chain, `checked` seals no block, names traces that exist, and sees what users see."""

import pytest

from tests.cli.example_projects import run_example

TESTS = """
import json, shlex, subprocess, sys, time
from pathlib import Path

from flashblocks.chaos.history import FlashblockSeen, TransactionSent


def test_blocks_stay_open_although_the_load_and_the_test_have_receipts(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.call("eth_blockNumber")  # the load's receipts are not the test's
        for _ in range(30):
            time.sleep(0.1)
            sent = [each for each in list(report.history) if isinstance(each, TransactionSent)]
            flashblocks.call("eth_getTransactionReceipt", sent[-1].transaction)
    assert report.passed
    numbers = sorted({each.number for each in report.history if isinstance(each, FlashblockSeen)})[:-1]
    times = [int(flashblocks.call("eth_getBlockByNumber", hex(each), False)["timestamp"], 16) for each in numbers]
    # A block that follows a seal on demand is one second later.
    assert {later - earlier for earlier, later in zip(times, times[1:])} == {2}


def test_the_load_goes_on_after_reverts(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.call("anvil_mine", 100)
        flashblocks.call("anvil_reset")
        snapshot = flashblocks.call("evm_snapshot")
        time.sleep(1)
        assert flashblocks.call("evm_revert", snapshot)
        flashblocks.kill_leader()
    assert report.passed and report.at_stake


def test_the_named_traces_exist(flashblocks):
    with flashblocks.checked(gap_ms_max=1) as report:
        flashblocks.kill(flashblocks.leader(), "conductor")
    result = report.result
    assert f"on cluster {flashblocks.name}" in repr(report)
    shown = {}
    for named in (result.silent_block, result.slowest_transaction):
        assert named.command in repr(report)
        command = [Path(sys.executable).with_name("flashblocks"), *shlex.split(named.command)[1:], "--json"]
        for span in json.loads(subprocess.check_output(command))["spans"]:
            shown.setdefault(named.trace_id, []).extend(span["attributes"].values())
    assert result.silent_block.number in shown[result.silent_block.trace_id]
    assert result.slowest_transaction.transaction in shown[result.slowest_transaction.trace_id]


def test_a_kill_right_after_a_seal_passes_only_with_a_stake(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.call("evm_mine")
        flashblocks.kill_leader()
    assert report.passed == bool(report.at_stake)  # a stalled machine may still miss the block
    assert report.violations == []


def test_users_notice_a_killed_rpc_node(flashblocks):
    with flashblocks.checked(expect="unnoticed") as report:
        flashblocks.kill("rpc-0")
    assert any(text.startswith("noticed: ") and "sends failed" in text for text in report.violations)
"""


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_checked_only_observes(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    assert "5 passed" in run_example(tmp_path / "test_app.py", tmp_path, XDG_CACHE_HOME=str(tmp_path / "cache"))
