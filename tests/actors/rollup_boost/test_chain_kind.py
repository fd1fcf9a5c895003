"""Without `--rewindable`, rollup-boost learns from its fallback EL whether blocks on demand exist."""

import orjson
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.rollup_boost.chain_kind import ChainKind
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX
from tests.actors.rollup_boost.boost_harness import ChainFiles, running_harness
from tests.support.waiting import until


@pytest.mark.parametrize("is_dev_chain", [True, False])
async def test_marked_block_is_built_on_demand_only_on_a_development_chain(tmp_path, is_dev_chain):
    files = ChainFiles(tmp_path)
    files.document["config"]["devChain"] = is_dev_chain
    (tmp_path / "genesis.json").write_bytes(orjson.dumps(files.document))
    async with running_harness(tmp_path, files=files, health_check_interval_s=3600) as harness:
        await harness.open_block(parent_beacon_block_root=ON_DEMAND_PREFIX.ljust(32, b"\1"), at_once=True)
        await until(lambda: harness.conductor.submissions, "the first flashblock is submitted")
        assert harness.conductor.submissions[0].single_flashblock == is_dev_chain


class FallbackEl:
    def __init__(self, *responses):
        self.responses = list(responses)

    async def call(self, method):
        if isinstance(response := self.responses.pop(0), Exception):
            raise response
        return response


async def test_fallback_el_is_asked_until_it_responds_and_again_after_a_reconnect():
    unknown_method = RpcRejected(METHOD_NOT_FOUND, "the method flashblocks_status does not exist/is not available")
    kind = ChainKind(None, FallbackEl(RpcNoResponse("down"), {"dev_chain": True}, unknown_method))
    assert [await kind.resolve() for _ in range(3)] == [False, True, True]
    kind.invalidate()
    assert [await kind.resolve() for _ in range(2)] == [False, False]


@pytest.mark.parametrize("configured", [True, False])
async def test_setting_decides_without_asking(configured):
    kind = ChainKind(configured, FallbackEl())
    kind.invalidate()
    assert await kind.resolve() == configured
