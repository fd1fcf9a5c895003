from pathlib import Path

import pytest

from flashblocks.tracing.log_sinks import flush_logs
from flashblocks.tracing.logs import get_logger
from tests.actors.op_node.op_node_harness import OpNodeHarness, running_harness


async def restart(harness: OpNodeHarness) -> None:
    await harness.rpc.close()
    await harness.stop()
    await harness.start()
    await harness.wait_until_ready()


@pytest.mark.parametrize("sequencer_stopped", [False, True])
async def test_without_a_conductor_the_last_stop_or_start_survives(tmp_path: Path, sequencer_stopped: bool) -> None:
    async with running_harness(tmp_path, conductor_enabled=False, sequencer_stopped=sequencer_stopped) as harness:
        await harness.wait_until_ready()
        if sequencer_stopped:
            await harness.start_sequencer()
        await harness.rpc.call("admin_stopSequencer")
        await restart(harness)
        assert not harness.node.core.driver.active
        assert harness.node.status()["switches"] == {"sequencer": "stopped"}
        await harness.start_sequencer()
        await restart(harness)
        assert harness.node.core.driver.active


@pytest.mark.parametrize("user_agent", ["flashblocks-conductor", "Go-http-client/1.1"])
async def test_a_conductors_start_and_stop_are_no_switches(tmp_path: Path, user_agent: str) -> None:
    async with running_harness(tmp_path) as harness:
        await harness.start_sequencer()
        await restart(harness)
        assert not harness.node.core.driver.active
        await harness.start_sequencer()
        await harness.rpc.call("admin_stopSequencer", headers={"User-Agent": user_agent})
        assert harness.node.status()["switches"] == {}


async def test_recover_mode_safe_lag_and_log_level_survive(tmp_path: Path) -> None:
    async with running_harness(tmp_path, log=get_logger("op-node", 0, log_dir=tmp_path / "first")) as harness:
        await harness.rpc.call("admin_setRecoverMode", True)
        await harness.rpc.call("admin_setSequencerMaxSafeLag", "0x20")
        await harness.rpc.call("admin_setLogLevel", "TRACE")
        harness.log = get_logger("op-node", 0, log_dir=tmp_path / "second")
        await restart(harness)
        driver = harness.node.core.driver
        assert (driver.recover_mode, driver.max_safe_lag) == (True, 32)
        harness.log.debug("a debug message")
        flush_logs(60)
        assert "a debug message" in next((tmp_path / "second").iterdir()).read_text()
        assert harness.node.status()["switches"] == {"recover_mode": True, "max_safe_lag": 32, "log_level": "debug"}

        await harness.rpc.call("admin_setRecoverMode", False)
        await harness.rpc.call("admin_setSequencerMaxSafeLag", "0x0")
        await harness.rpc.call("admin_setLogLevel", "info")
        await restart(harness)
        assert harness.node.status()["switches"] == {}
