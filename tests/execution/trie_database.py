"""A state in the form that py-evm and py-trie read."""

from trie import HexaryTrie

from flashblocks.execution.primitives.rlp import encode_uint
from flashblocks.execution.state import trie
from flashblocks.execution.state.world import Account, WorldState


def trie_nodes(state: WorldState) -> dict[bytes, bytes]:
    """Return the state as a database of trie nodes and contract code, built with py-trie."""
    nodes: dict[bytes, bytes] = {}
    accounts = HexaryTrie(nodes)
    for key, account in trie.items(state.node):
        assert isinstance(account, Account)
        storage = HexaryTrie(nodes)
        for slot, value in trie.items(account.storage):
            storage[bytes.fromhex(slot)] = encode_uint(value)  # type: ignore[arg-type]
        accounts[bytes.fromhex(key)] = account.rlp()
        nodes[account.code.hash] = account.code.raw
    assert accounts.root_hash == state.root
    return nodes
