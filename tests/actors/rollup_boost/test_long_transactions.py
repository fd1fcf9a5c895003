"""Tests that a transaction that runs longer than a flashblock interval is validated and included."""

from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.engine_client import EngineNoResponse
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.engine import Envelope
from tests.actors.rollup_boost.boost_harness import CHAIN_ID, BoostHarness, running_harness

BLOCKS_MAX = 30
# Runs EXP with a 32-byte exponent 9,000 times.
EXP_LOOP_CODE = "0x6123285b7f" + "ff" * 32 + "60030a50600190038060035700"


def long_transaction() -> bytes:
    return sign_transaction(
        TEST_ACCOUNTS[5].private_key,
        chain_id=CHAIN_ID,
        nonce=0,
        to=None,
        value=0,
        data=bytes.fromhex(EXP_LOOP_CODE[2:]),
        gas_limit=15_500_000,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=10**6,
    )


async def produce_block(harness: BoostHarness) -> Envelope:
    """Produce one block, retrying getPayload after a timeout as op-node does."""
    payload_id = await harness.open_block()
    await harness.wait_for_seal()
    while True:
        try:
            envelope = await harness.engine.get_payload(payload_id)
            break
        except EngineNoResponse:
            continue
    await harness.insert(envelope)
    return envelope


@pytest.mark.extended
async def test_long_transaction_is_included_along_with_others(tmp_path: Path) -> None:
    async with running_harness(tmp_path, block_time_s=2) as harness:
        long = long_transaction()
        await harness.rpc.call("eth_sendRawTransaction", "0x" + long.hex())
        found = set[bytes]()
        sent = set[bytes]()
        for nonce in range(BLOCKS_MAX):
            if long not in found:
                sent.add(await harness.send(0, nonce))
            found.update((await produce_block(harness)).payload.transactions)
            if found >= sent | {long}:
                break
        assert found >= sent | {long}
        receipt = await harness.rpc.call("eth_getTransactionReceipt", "0x" + decode_transaction(long).hash.hex())
        assert receipt["status"] == "0x1"
