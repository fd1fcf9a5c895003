"""Test against the specification's recorded examples, on a chain with their accounts, height and time."""

from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.execution.block.genesis import default_genesis
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.execution.block_factory import BlockFactory
from tests.support.waiting import until

RECORDED = orjson.loads(Path(__file__).with_name("recorded.json").read_bytes())
HEAD = 54
HEAD_TIME_S = 540
BLOCK_TIME_S = 2


def genesis() -> dict[str, Any]:
    """Return the default genesis with the recorded examples' accounts added."""
    document = default_genesis(chain_id=RECORDED["chainId"], timestamp=HEAD_TIME_S - HEAD * BLOCK_TIME_S)
    ours = {address.removeprefix("0x").lower() for address in document["alloc"]}
    document["alloc"] |= {address: account for address, account in RECORDED["alloc"].items() if address not in ours}
    return document


async def call_in_recorded_format(wallet: RpcClient, method: str, params: list[Any], kind: str) -> Any:
    """Call a method, and return the result or error in the format of the recorded examples."""
    try:
        result = await wallet.call(method, *params)
    except RpcRejected as rejected:
        return {"code": rejected.code}
    return (
        {"calls": [[summarize_call(call) for call in block["calls"]] for block in result]}
        if kind == "calls"
        else {kind: result}
    )


def summarize_call(call: dict[str, Any]) -> list[Any]:
    """Return the status, return data, gas used, error code and logs of a simulated call."""
    logs = [[log["address"], log["topics"], log["data"]] for log in call.get("logs", [])]
    return [call["status"], call["returnData"], call["gasUsed"], call.get("error", {}).get("code"), logs]


async def test_responses_match_recorded_examples(tmp_path: Path) -> None:
    sequencer = SingleSequencer(tmp_path, forge=BlockFactory(genesis()))
    await sequencer.start()
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as node:
        for _ in range(HEAD):
            sequencer.start_block()
            await sequencer.seal()
        sequencer.start_block()
        await until(lambda: node.driver.chain.head.number == HEAD, "all blocks are here")
        wallet = RpcClient(node.server.url, timeout_s=20)
        differ = []
        for name, method, params, expected in RECORDED["examples"]:
            found = await call_in_recorded_format(wallet, method, params, next(iter(expected)))
            if found != expected:
                differ.append((name, expected, found))
        await wallet.close()
    await sequencer.close()
    assert len(RECORDED["examples"]) > 100 and not differ
