"""An execution client, and the programs that read it, on a chain that is no fork and does not begin at block 0."""

import pytest
from msgspec.structs import replace

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.rollup_boost.clients import ClientCalls, UpstreamClient
from flashblocks.chaos.drills.state_sync import wait_until_pruned
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.execution.block.base_time import IMPLEMENTATION_SLOT, read_millis_part
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.evm.assembler import assemble
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY, encode_base_time
from flashblocks.wire.hexadecimal import data, to_int
from flashblocks.wire.jsonrpc import PRUNED_HISTORY
from tests.actors.execution.execution_driver import running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.endpoints import write_endpoints

FIRST = 42_810_021
HEADER = {"number": hex(FIRST), "parentHash": "0x" + "cd" * 32}
FACTORY = BlockFactory(default_genesis() | HEADER)


async def test_history_begins_at_the_genesis_block_also_after_a_restart(tmp_path):
    async with running_fallback_el(tmp_path, FACTORY, data_dir=str(tmp_path / "data")) as (_, driver):
        await driver.build_block()
    async with running_fallback_el(tmp_path, FACTORY, data_dir=str(tmp_path / "data")) as (_, driver):
        call = driver.rpc.call
        assert await call("eth_blockNumber") == hex(FIRST + 1)
        assert await call("eth_getBlockByNumber", "0x0", False) is None
        assert (await call("eth_getBlockByNumber", "earliest", False))["number"] == hex(FIRST)
        assert (await call("eth_feeHistory", "0x10", "latest"))["oldestBlock"] == hex(FIRST)
        assert await call("eth_getLogs", {"fromBlock": "earliest"}) == []
        assert await call("eth_getLogs", {"fromBlock": hex(FIRST)}) == []
        for number, expected in (FIRST, FACTORY.block.hash), (FIRST - 1, bytes(32)):
            code = assemble(f"{number} blockhash push0 mstore 32 push0 return")
            assert await call("eth_call", {"data": data(code)}, "latest") == data(expected)
        capabilities = await call("eth_capabilities")
        assert [capabilities[kind]["oldestBlock"] for kind in ("blocks", "state")] == [hex(FIRST)] * 2


@pytest.mark.parametrize("is_stored", [False, True])
async def test_log_query_may_begin_below_the_genesis_block(tmp_path, is_stored):
    async with running_fallback_el(tmp_path, FACTORY, data_dir=str(tmp_path / "data") * is_stored) as (_, driver):
        await driver.build_block()
        for last in ("latest", hex(FIRST - 1)):
            assert await driver.rpc.call("eth_getLogs", {"fromBlock": "0x0", "toBlock": last}) == []


async def test_fee_history_below_the_genesis_block_is_refused_with_its_number(tmp_path):
    async with running_fallback_el(tmp_path, FACTORY) as (_, driver):
        with pytest.raises(RpcRejected, match=f"begins at block {FIRST}") as raised:
            await driver.rpc.call("eth_feeHistory", "0x1", hex(FIRST - 1))
    assert raised.value.code == PRUNED_HISTORY


async def test_rollup_boost_recognises_the_genesis_block_whose_age_does_not_count(tmp_path):
    async with running_fallback_el(tmp_path, FACTORY) as (_, driver):
        clients = {EngineTarget.BUILDER: UpstreamClient(EngineTarget.BUILDER, driver.rpc)}
        calls = ClientCalls(clients, core=None, dispatch=None, stages=None, metrics=None, log=None)
        assert (await calls.poll_head(EngineTarget.BUILDER)).number == 0
        await driver.build_block()
        assert (await calls.poll_head(EngineTarget.BUILDER)).number == FIRST + 1


async def test_drill_does_not_take_the_chain_for_pruned(tmp_path):
    async with running_fallback_el(tmp_path, FACTORY) as (_, driver):
        actors = {name: {"rpc": driver.rpc.url} for name in ("builder", "fallback-el")}
        groups = [{"name": "a", "actors": actors}]
        path = write_endpoints(tmp_path / "endpoints.json", genesis=str(tmp_path / "genesis.json"), groups=groups)
        target = DrillTarget(path)
        with pytest.raises(DrillError, match="has not pruned yet"):
            await wait_until_pruned(target, 0)
        await target.close()


@pytest.mark.parametrize(("delay_s", "has_implementation"), [(3600, True), (0, False)])
def test_first_denim_block_may_be_late_and_installs_the_contract(delay_s, has_implementation):
    genesis = default_genesis(jovian_time=0, denim_time=0) | HEADER
    if not has_implementation:
        proxy = genesis["alloc"][data(BASE_TIME_PREDEPLOY)]
        proxy["storage"] = {key: each for key, each in proxy["storage"].items() if to_int(key) != IMPLEMENTATION_SLOT}
    factory = BlockFactory(genesis)
    attributes = factory.attributes(factory.block.header, seconds=delay_s)
    transactions = (*attributes.transactions, encode_base_time(FIRST + 1, 200))
    attributes = replace(attributes, transactions=transactions, min_base_fee=0)
    block = OpenBlock.start(factory.spec, factory.block.header, factory.state, attributes)
    for raw in transactions:
        block.append(raw)
    assert read_millis_part(block.assemble().state) == 200
