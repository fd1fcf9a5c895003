"""Merkle proofs of an account and its storage, in the format of eth_getProof (EIP-1186)."""

from typing import Any

from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.hexadecimal import data, quantity

STORAGE_KEYS_MAX = 1_024  # geth's limit


def account_proof(state: WorldState, address: bytes, keys: list[tuple[str, int]]) -> dict[str, Any]:
    """Build the eth_getProof result for `address`. `keys` are (key as given by the caller, slot) pairs."""
    account = state.account(address)
    storage = account.storage if account else None
    return {
        "address": data(address),
        "accountProof": [data(node) for node in trie.proof(state.node, hashed_address(address), state.load)],
        "balance": quantity(account.balance if account else 0),
        "codeHash": data((account.code if account else NO_CODE).hash),
        "nonce": quantity(account.nonce if account else 0),
        "storageHash": data(trie.root_hash(storage)),
        "storageProof": [
            {
                "key": key,
                "value": quantity(state.read_slot(account, position) if account else 0),
                "proof": [data(node) for node in trie.proof(storage, hashed_slot(position), state.load)],
            }
            for key, position in keys
        ],
    }
