import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.rollup_boost.switches import RETRY_S, MinerSettings, RollupBoostSwitches
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError
from tests.actors.rollup_boost.boost_harness import BoostHarness, running_harness
from tests.virtual_clock import World, on_virtual_clock
from tests.waiting import until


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
async def test_miner_setting_is_repeated_until_the_builder_responds(world: World) -> None:
    send = AsyncMock(side_effect=[RpcNoResponse("timeout"), True])
    clients = {EngineTarget.FALLBACK_EL: Mock(), EngineTarget.BUILDER: Mock(rpc=Mock(call=send))}
    settings = MinerSettings(SwitchStore(RollupBoostSwitches, "", "rollup-boost", Mock()), clients, Mock())
    await settings.set("miner_setGasLimit", ["0x1"], AsyncMock())
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(3 * RETRY_S):
            await settings.run(EngineTarget.BUILDER)
    assert [each.args for each in send.mock_calls] == [("miner_setGasLimit", "0x1")] * 2


@on_virtual_clock
async def test_miner_setting_is_not_repeated_without_a_pause(world: World) -> None:
    send = AsyncMock(side_effect=[RpcNoResponse("refused"), True])
    clients = {EngineTarget.FALLBACK_EL: Mock(), EngineTarget.BUILDER: Mock(rpc=Mock(call=send))}
    settings = MinerSettings(SwitchStore(RollupBoostSwitches, "", "rollup-boost", Mock()), clients, Mock())
    await settings.set("miner_setMaxDASize", ["0x0", "0x1"], AsyncMock())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(settings.run(EngineTarget.BUILDER), RETRY_S / 2)
    assert (send.call_count, settings.describe()) == (1, {"miner_setMaxDASize": ["0x0", "0x1"]})


@on_virtual_clock
async def test_unknown_execution_mode_is_rejected_and_changes_nothing(world: World, tmp_path: Path) -> None:
    async with running_harness(tmp_path, platform=world.platform, scripted=True) as harness:
        await harness.boost._set_mode({"execution_mode": "dry_run"})
        with pytest.raises(RpcError) as raised:
            await harness.boost._set_mode("off")
        assert (raised.value.code, harness.boost.core.mode) == (INVALID_PARAMS, ExecutionMode.DRY_RUN)
