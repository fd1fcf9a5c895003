import asyncio
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rollup_boost.switches import RETRY_S
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError
from tests.actors.rollup_boost.boost_harness import BoostHarness, running_harness
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


async def debug_call(harness: BoostHarness, method: str, *params: Any) -> Any:
    client = RpcClient(harness.boost.debug_server.url, timeout_s=30)
    try:
        return await client.call(method, *params)
    finally:
        await client.close()


async def test_the_execution_mode_survives_a_restart(tmp_path: Path) -> None:
    async with running_harness(tmp_path, data_dir=str(tmp_path / "boost")) as harness:
        for mode, shown in (("disabled", {"execution_mode": "disabled"}), ("enabled", {})):
            await debug_call(harness, "debug_setExecutionMode", mode)
            assert harness.boost.core.mode is ExecutionMode(mode)
            await harness.restart_boost()
            assert harness.boost.core.mode is ExecutionMode(mode)
            assert harness.boost.status()["switches"] == shown


@on_virtual_clock
async def test_miner_settings_reach_a_builder_that_was_down_even_after_rollup_boost_restarted(
    world: World, tmp_path: Path
) -> None:
    async with running_harness(tmp_path, platform=world.platform, data_dir=str(tmp_path / "boost")) as harness:

        def builder_limits() -> tuple[Any, ...]:
            limits = harness.builder.client.live.miner.switches.current
            return (limits.max_tx_da_bytes, limits.max_block_da_bytes), limits.gas_limit

        await harness.rpc.call("miner_setGasLimit", hex(50_000))
        await harness.rpc.call("miner_setMaxDASize", "0x1", "0x2")
        await harness.restart_builder()
        await until(lambda: builder_limits() == ((1, 2), 50_000), "the restarted builder has the limits")

        ports = harness.builder.client.engine_server.port, harness.builder.stream.port
        await harness.stop_component(harness.builder)
        assert await harness.rpc.call("miner_setMaxDASize", "0x12c", "0x3e8") is True
        assert harness.el.client.live.miner.switches.current.max_tx_da_bytes == 300
        with pytest.raises(RpcRejected):
            await harness.rpc.call("miner_setMaxDASize", "much", "0x0")
        harness.builder = harness._new_builder(*ports)
        await harness.restart_boost()
        await harness._start_component(harness.builder)
        await until(lambda: builder_limits() == ((300, 1000), 50_000), "the builder has the limits that it missed")

        await harness.rpc.close()
        await harness.rpc.call("miner_setGasLimit", "0x0")
        assert harness.boost.status()["switches"] == {"miner_setMaxDASize": ["0x12c", "0x3e8"]}


@on_virtual_clock
async def test_miner_setting_is_repeated_after_a_pause_until_the_builder_responds(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform, scripted=True) as harness:
        builder = harness.builder.client
        await builder.engine_server.close()
        await harness.rpc.call("miner_setMaxDASize", "0x0", "0x1")
        assert harness.boost.status()["switches"] == {"miner_setMaxDASize": ["0x0", "0x1"]}
        await asyncio.sleep(0.01)
        await builder.engine_server.start()
        await asyncio.sleep(RETRY_S / 2)
        assert not builder.live.miner.switches.current.max_block_da_bytes
        await asyncio.sleep(RETRY_S)
        assert builder.live.miner.switches.current.max_block_da_bytes == 1


@on_virtual_clock
async def test_unknown_execution_mode_is_rejected_and_changes_nothing(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform, scripted=True) as harness:
        await harness.boost._set_mode({"execution_mode": "dry_run"})
        with pytest.raises(RpcError) as raised:
            await harness.boost._set_mode("off")
        assert (raised.value.code, harness.boost.core.mode) == (INVALID_PARAMS, ExecutionMode.DRY_RUN)
