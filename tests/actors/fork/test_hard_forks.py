"""A fork has the live chain's hard forks, with either block time."""

import itertools
from pathlib import Path

import pytest
from msgspec.structs import replace

from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.execution.block.fees import HOLOCENE_EXTRA_DATA_BYTES
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.fork.pinned_block import CannotFork
from flashblocks.op_node.deposits import decode_l1_info
from tests.execution.conftest import Chain
from tests.fork.fake_endpoint import FakeEndpoint

TESTNET_LAGOON = 1_796_918_401
MAINNET_LAGOON = 1_799_683_201


def live_chain(chain_id: int, timestamp: int) -> FakeEndpoint:
    chain = Chain.new(jovian_time=0, karst_time=0)
    header = replace(chain.head, timestamp=timestamp)
    return FakeEndpoint(chain_id, header, chain.state, decode_l1_info(chain.l1_deposit()))


async def rules_of_fork(live: FakeEndpoint, cache: Path, *, is_fast: bool = False) -> str:
    options = ForkOptions(urls=(live.url,), directory=cache, single_flashblock=is_fast)
    spec, block, _ = load_genesis((await prepare_fork(options, live.header.timestamp + 1)).genesis)
    assert spec.is_denim(block.header.timestamp) == is_fast
    return spec.rules(block.header.timestamp).name


@pytest.mark.parametrize(
    ("chain_id", "lagoon"),
    [
        *itertools.product((10, 130, 57_073, 1_868), [MAINNET_LAGOON]),
        *itertools.product((11_155_420, 1_301, 763_373, 1_946), [TESTNET_LAGOON]),
    ],
)
async def test_lagoon_begins_on_time_except_with_200_ms_blocks(chain_id: int, lagoon: int, tmp_path: Path):
    async with live_chain(chain_id, lagoon - 2) as live:
        assert await rules_of_fork(live, tmp_path) == "karst"
        live.header = replace(live.header, timestamp=lagoon)
        assert await rules_of_fork(live, tmp_path) == "lagoon"
        assert await rules_of_fork(live, tmp_path, is_fast=True) == "karst"


@pytest.mark.parametrize(("chain_id", "rules"), [(480, "karst"), (901, "karst"), (8_453, "osaka"), (84_532, "osaka")])
@pytest.mark.parametrize("is_fast", [False, True])
async def test_other_chains_never_get_lagoon(chain_id: int, rules: str, is_fast: bool, tmp_path: Path):
    async with live_chain(chain_id, 2 * MAINNET_LAGOON) as live:
        assert await rules_of_fork(live, tmp_path, is_fast=is_fast) == rules


async def test_chain_before_jovian_gets_no_later_fork_and_no_200_ms_blocks(tmp_path: Path):
    async with live_chain(10, MAINNET_LAGOON) as live:
        live.header = replace(live.header, extra_data=b"\0" + live.header.extra_data[1:HOLOCENE_EXTRA_DATA_BYTES])
        assert await rules_of_fork(live, tmp_path) == "isthmus"
        with pytest.raises(CannotFork, match="older than Jovian"):
            await rules_of_fork(live, tmp_path, is_fast=True)


@pytest.mark.parametrize(
    ("chain_id", "is_fast", "rules"), [(10, False, "lagoon"), (10, True, "karst"), (8_453, False, "osaka")]
)
async def test_fork_of_a_fork_has_its_rules_and_another_id(chain_id: int, is_fast: bool, rules: str, tmp_path: Path):
    async with live_chain(chain_id, MAINNET_LAGOON) as live:
        options = ForkOptions(urls=(live.url,), directory=tmp_path / "first", single_flashblock=is_fast)
        spec, block, state = load_genesis((await prepare_fork(options, MAINNET_LAGOON)).genesis)
    async with FakeEndpoint(spec.chain_id, block.header, state, live.l1) as fork:
        for offline in (False, True):
            options = ForkOptions(urls=(fork.url,), directory=tmp_path / "second", offline=offline)
            second = load_genesis((await prepare_fork(options, MAINNET_LAGOON)).genesis)[0]
            assert (spec.chain_id, second.chain_id, second.rules(MAINNET_LAGOON).name) == (31_337, 1_337, rules)
