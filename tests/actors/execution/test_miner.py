"""The `miner_` methods of an execution client are honoured, also after a restart, or rejected with the reason."""

from pathlib import Path

import pytest

from flashblocks.actors.execution.miner import SWITCH_VALUE_MAX
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from tests.actors.execution.execution_driver import running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.virtual_clock import World, on_virtual_clock

FORGE = BlockFactory()


@pytest.mark.parametrize(
    ("method", "values", "switches"),
    [
        ("miner_setMaxDASize", (16, 0), {"max_tx_da_bytes": 16}),
        ("miner_setMaxDASize", (0, 16), {"max_block_da_bytes": 16}),
        ("miner_setGasLimit", (40_000,), {"gas_limit": 40_000}),
        ("miner_setGasPrice", (101,), {"min_tip_wei": 101}),
    ],
)
@on_virtual_clock
async def test_limit_holds_a_transaction_back_until_it_is_lifted(
    world: World, tmp_path: Path, method: str, values: tuple[int, ...], switches: dict[str, object]
) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        await driver.send(raw := FORGE.transfer(0, 0, tip=100))
        assert await driver.rpc.call(method, *map(hex, values)) is True
        assert component.status()["switches"] == switches
        block = (await driver.build_block()).payload
        assert (block.transactions[1:], block.gas_limit) == ((), 140_000_000)
        assert await driver.rpc.call(method, *("0x0" for _ in values)) is True
        assert component.status()["switches"] == {}
        assert (await driver.build_block()).payload.transactions[1:] == (raw,)


@on_virtual_clock
async def test_settings_survive_a_restart(world: World, tmp_path: Path) -> None:
    options = {"data_dir": str(tmp_path / "data"), "platform": world.platform}
    async with running_fallback_el(tmp_path, FORGE, **options) as (_, driver):
        await driver.rpc.call("miner_setGasPrice", hex(100))
        await driver.rpc.call("miner_setMaxDASize", hex(2**256 - 1), hex(1000))
    async with running_fallback_el(tmp_path, FORGE, **options) as (component, driver):
        assert component.status()["switches"] == {
            "min_tip_wei": 100,
            "max_tx_da_bytes": SWITCH_VALUE_MAX,
            "max_block_da_bytes": 1000,
        }
        with pytest.raises(RpcRejected, match="transaction underpriced: gas tip cap 99, minimum needed 100"):
            await driver.send(FORGE.transfer(0, 0, tip=99))
        await driver.send(raw := FORGE.transfer(0, 0, tip=100))
        assert (await driver.build_block()).payload.transactions[1:] == (raw,)


@on_virtual_clock
async def test_rejects_what_it_cannot_honour(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        for method, value, reason in (
            ("miner_setExtra", "hello", "holds its EIP-1559 parameters"),
            ("miner_setGasPrice", "cheap", "expected a hex quantity"),
            ("miner_setGasPrice", hex(2**63), "at most"),
        ):
            with pytest.raises(RpcRejected, match=reason):
                await driver.rpc.call(method, value)
        assert await driver.rpc.call("miner_setExtra", "") is True
        assert component.status()["switches"] == {}
