"""Block hash lookups, storage clearing and EIP-7702 delegation behave on a fork as on the live chain."""

from pathlib import Path
from typing import Any

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.keccak import hashed_slot
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.trie import update
from flashblocks.execution.state.world import Account
from flashblocks.op_node.deposits import decode_l1_info
from flashblocks.wire.hexadecimal import data
from tests.execution.bytecode import STORE_CODE
from tests.execution.conftest import Chain
from tests.fork.fake_endpoint import FakeEndpoint
from tests.fork.forked_chain import forked_cluster
from tests.support.transactions import sign_authorization

pytestmark = [pytest.mark.extended, pytest.mark.cluster]

STORE = b"\x7a" * 20
HASH_LOGGER = b"\x7b" * 20
DELEGATED = 3
DELEGATING = 5
# Logs the hash of the given block number, from both BLOCKHASH and the EIP-2935 contract.
HASH_LOGGER_CODE = assemble(
    "push0 calldataload dup1 32 mstore blockhash push0 mstore "
    f"32 64 32 32 0x{HISTORY_ADDRESS.hex()} gas staticcall pop 96 push0 log0 stop"
)


def word(number: int) -> bytes:
    return number.to_bytes(32, "big")


def live_contracts() -> tuple[Chain, FakeEndpoint, list[bytes]]:
    """Return the chain, its endpoint and its block hashes."""
    slots = {hashed_slot(slot): slot + 1 for slot in range(8)}
    chain = Chain.new(
        {
            STORE: Account(1, 0, Code.from_bytes(STORE_CODE), update(None, slots)),
            HASH_LOGGER: Account(1, 0, Code.from_bytes(HASH_LOGGER_CODE), None),
        },
        jovian_time=0,
        karst_time=0,
    )
    hashes = [chain.head.hash]
    for number in range(6):
        block = chain.open()
        if not number:
            authorization = sign_authorization(TEST_ACCOUNTS[DELEGATED].private_key, chain.spec.chain_id, STORE, 0)
            block.append(chain.send(4, None, data=b"", gas_limit=100_000))
            block.append(chain.send(4, STORE, kind=4, authorization_list=[authorization], gas_limit=200_000))
        chain.advance(block.assemble())
        hashes.append(chain.head.hash)
    live = FakeEndpoint(chain.spec.chain_id, chain.head, chain.state, decode_l1_info(chain.l1_deposit()))
    return chain, live, hashes


async def test_storage_and_delegation_results_match_the_live_chain(tmp_path: Path):
    chain, live, _ = live_contracts()
    delegated = TEST_ACCOUNTS[DELEGATED].address
    fresh = TEST_ACCOUNTS[DELEGATING]
    authorization = sign_authorization(fresh.private_key, chain.spec.chain_id, STORE, 0)
    revocation = sign_authorization(fresh.private_key, chain.spec.chain_id, bytes(20), 1)

    def store(to: bytes, slot: int, **more: Any) -> bytes:
        return chain.send(4, to, data=word(slot), gas_limit=300_000, **more)

    raws = [
        *(store(STORE, slot) for slot in (0, 1, 20, 0, 1)),  # clear and set slots, then the reverse
        *(store(delegated, slot) for slot in (2, 2)),  # the account's own slots, through the delegated code
        store(fresh.address, 7, kind=4, authorization_list=[authorization]),
        store(fresh.address, 7),
        store(fresh.address, 7, kind=4, authorization_list=[revocation]),
    ]
    reference = chain.open()
    expected = [reference.append(raw) for raw in raws]
    async with live, forked_cluster(live, tmp_path, chain_id=live.chain_id) as user:
        hashes = [await user.call("eth_sendRawTransaction", data(raw)) for raw in raws]
        for tx_hash, receipt in zip(hashes, expected, strict=True):
            found = await user.receipt(tx_hash)
            assert (int(found["status"], 16), int(found["gasUsed"], 16)) == (receipt.status, receipt.gas_used)
        for address in (STORE, delegated, fresh.address):
            assert await user.call("eth_getCode", data(address), "latest") == data(reference.state.get_code(address))
            for slot in (0, 1, 2, 3, 7, 20):
                value = await user.call_int("eth_getStorageAt", data(address), hex(slot), "latest")
                assert value == reference.state.get_storage(address, slot)


async def test_blockhash_works_for_blocks_before_the_fork(tmp_path: Path):
    _, live, hashes = live_contracts()
    async with live, forked_cluster(live, tmp_path) as user:
        genesis = await user.call("eth_getBlockByNumber", hex(len(hashes)), False)
        queries = enumerate([*hashes[1:], bytes.fromhex(genesis["hash"][2:])], 1)
        sent = [
            (number, expected, await user.submit(1, data(HASH_LOGGER), data(word(number))))
            for number, expected in queries
        ]
        for number, expected, tx_hash in sent:
            receipt = await user.receipt(tx_hash)
            assert receipt["logs"][0]["data"] == data(expected + word(number) + expected)
