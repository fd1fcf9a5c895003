"""eth_getProof results verify with py-trie, an independent trie implementation."""

import random

import pytest
import rlp
from trie import HexaryTrie

from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.rpc.proofs import account_proof
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.trie import update
from flashblocks.execution.state.world import Account, WorldState
from tests.execution.trie_database import trie_nodes

HOLDER = b"\x01" * 20
EMPTY = b"\x02" * 20
ABSENT = b"\x03" * 20


def random_state(accounts: int, slots: int) -> WorldState:
    rng = random.Random(accounts * 1_000 + slots)
    storage = update(None, {hashed_slot(slot): rng.getrandbits(8 * rng.randrange(1, 33)) for slot in range(slots)})
    entries = {hashed_address(rng.randbytes(20)): Account(n, n, NO_CODE, None) for n in range(1, accounts)}
    entries[hashed_address(HOLDER)] = Account(7, 10**18, Code.from_bytes(b"\x60\x01"), storage)
    entries[hashed_address(EMPTY)] = Account(1, 0, NO_CODE, None)
    return WorldState().with_accounts(entries)


def verify_proof(root: bytes, key: bytes, proof: list[str]) -> bytes:
    """Verify a proof against the root with py-trie and return the proven value. Raises BadTrieProof."""
    nodes = [rlp.decode(bytes.fromhex(node[2:])) for node in proof]
    return bytes(HexaryTrie.get_from_proof(root, keccak256(key), nodes)) if nodes else b""


@pytest.mark.parametrize("accounts", [1, 2, 17, 400])
@pytest.mark.parametrize("slots", [0, 1, 2, 40])
def test_proofs_verify_with_py_trie(accounts: int, slots: int) -> None:
    state = random_state(accounts, slots)
    for state_form in (state, WorldState.from_witness(state.root, trie_nodes(state))):
        keys = [(hex(slot), slot) for slot in range(slots + 3)]
        for address in (HOLDER, EMPTY, ABSENT):
            response = account_proof(state_form, address, keys)
            account = state.account(address)
            encoded = verify_proof(state.root, address, response["accountProof"])
            assert encoded == (b"" if account is None else account.rlp())
            root = bytes.fromhex(response["storageHash"][2:])
            for (key_text, slot), found in zip(keys, response["storageProof"], strict=True):
                value = state.storage(address, slot)
                assert (found["key"], int(found["value"], 16)) == (key_text, value)
                assert verify_proof(root, slot.to_bytes(32, "big"), found["proof"]) == (
                    rlp.encode(value) if value else b""
                )


def test_fields_of_existing_and_absent_account() -> None:
    state = random_state(5, 2)
    response = account_proof(state, HOLDER, [])
    assert (response["balance"], response["nonce"]) == (hex(10**18), "0x7")
    assert response["codeHash"] == "0x" + keccak256(b"\x60\x01").hex()
    assert response["storageHash"] == "0x" + state.storage_root(HOLDER).hex()
    absent = account_proof(state, ABSENT, [("0x0", 0)])
    assert (absent["balance"], absent["nonce"], absent["codeHash"]) == ("0x0", "0x0", "0x" + NO_CODE.hash.hex())
    assert absent["storageHash"] == "0x" + EMPTY_ROOT.hex()
    assert absent["storageProof"] == [{"key": "0x0", "value": "0x0", "proof": []}]
