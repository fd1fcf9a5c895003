"""Proposes epochs, flashblocks and seals to a real Raft node, and checks that they are accepted."""

from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.state_machine import Accepted, Append, Claim, Seal
from tests.raft.member import next_append

TIMEOUT_S = 10.0


async def claim(node: RaftNode) -> int:
    epoch = node.term
    assert isinstance(await node.propose(Claim(epoch, node.node_id), TIMEOUT_S), Accepted)
    return epoch


async def append(node: RaftNode, epoch: int, body_bytes: int = 100) -> Append:
    command = next_append(node.replicated_state, epoch, node.node_id, body_bytes)
    assert await node.propose(command, TIMEOUT_S) == Accepted()
    return command


async def seal(node: RaftNode, epoch: int) -> None:
    block = node.replicated_state.open_block
    assert block is not None
    command = Seal(epoch, node.node_id, block.number, block.payload_id, block.last_index, block.block_hash)
    assert await node.propose(command, TIMEOUT_S) == Accepted()


async def commit_blocks(node: RaftNode, epoch: int, number: int, body_bytes: int = 100) -> None:
    for _ in range(number):
        await append(node, epoch, body_bytes)
        await seal(node, epoch)
