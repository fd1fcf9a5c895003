"""The pivot of a state sync: the block whose state is downloaded, and after which the client executes blocks itself.

A peer offers one of its checkpoints, with the headers that link it to a committed block, the anchor. The pivot is so
far below the anchor that the client rebuilds every state that a reorg or a call can reach.
"""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import STATES_IN_MEMORY_MAX, Chain, HeadChange
from flashblocks.execution.chain.checkpoints import ChainFiles, Checkpoint
from flashblocks.execution.chain.database import CANONICAL, number_key
from flashblocks.execution.chain.history_download import gap_rows, verify_block
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.state_download import InvalidChunk
from flashblocks.execution.chain.store import NO_FORKCHOICE, StoredBlock
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.state.block_state import BLOCK_HASH_WINDOW_BLOCKS

PIVOT_DEPTH_BLOCKS_MIN = STATES_IN_MEMORY_MAX
PIVOT_DEPTH_BLOCKS_MAX = 2_048  # a migration leaves a checkpoint only every 1,024 blocks


class PivotOffer(msgspec.Struct, frozen=True):
    """A block whose state a peer can serve."""

    headers: list[bytes]  # from the anchor down to the pivot's child
    pivot: StoredBlock
    ancestors: list[bytes]  # the hashes that BLOCKHASH can reach, from the pivot's parent down

    def verify(self, anchor_hash: bytes) -> Header:
        """Return the pivot's header. Raises ExecutionError unless the pivot is an ancestor of the anchor."""
        expected = anchor_hash
        for header in map(Header.from_rlp, self.headers):
            if header.hash != expected:
                raise InvalidChunk(f"header {header.number} is not an ancestor of block 0x{anchor_hash.hex()}")
            expected = header.parent_hash
        header = verify_block(self.pivot, expected).header
        if self.ancestors[:1] != [header.parent_hash] or len(self.ancestors) > header.number:
            raise InvalidChunk(f"the hashes before block {header.number} are not those of its ancestors")
        return header


def offer_pivot(chain: Chain, files: ChainFiles, anchor_hash: bytes) -> Iterator[PivotOffer | None]:
    """Yield None for each step, then the newest checkpoint deep enough below the anchor, if any. Raises StoreError.

    After a rewind, a pruned store may have none that deep. It offers its oldest one, because the chain may be unable to
    grow until the client has synced.
    """
    headers: list[bytes] = []
    block_hash = anchor_hash
    pivot = None
    depth = 0
    while (block := chain.block(block_hash)) is not None and len(headers) <= PIVOT_DEPTH_BLOCKS_MAX:
        if files.recent_checkpoint(block_hash) is not None:
            pivot = files.read_block(block_hash)
            depth = len(headers)
            if depth >= PIVOT_DEPTH_BLOCKS_MIN:
                break
        headers.append(block.header.rlp())
        block_hash = block.header.parent_hash
        yield None
    if pivot is None or pivot.number == chain.genesis_number:
        return
    if depth < PIVOT_DEPTH_BLOCKS_MIN and chain.earliest_number == chain.genesis_number:
        return  # the client can execute every block instead
    lookup = chain.ancestor_hashes(pivot.hash)
    oldest = max(chain.genesis_number, pivot.number - BLOCK_HASH_WINDOW_BLOCKS)
    ancestors = [each for number in range(pivot.number - 1, oldest - 1, -1) if (each := lookup(number)) is not None]
    if len(ancestors) == pivot.number - oldest:
        yield PivotOffer(headers[:depth], pivot, ancestors)


def install_pivot(persistence: ChainPersistence, chain: Chain, offer: PivotOffer, version: int) -> HeadChange:
    """Make a verified pivot the head and the oldest block, atomically, once its state is on disk as `version`.

    Checkpoints must be suspended. Raises StoreError.
    """
    files = persistence.files
    block = ChainBlock.from_stored(offer.pivot)
    block.state = files.states.state(block.header.state_root)
    checkpoint = Checkpoint(version, block.number, block.hash, block.state.root)
    hashes = enumerate([block.hash, *offer.ancestors])
    rows = [(CANONICAL + number_key(block.number - depth), each) for depth, each in hashes] + gap_rows(files)
    files.index.add(block, files.log.append_block(offer.pivot))
    manifest, flush_index = persistence.seal_index(chain)
    flush_index()
    forkchoice = replace(NO_FORKCHOICE, head=block.hash)
    manifest = replace(manifest, earliest=block.number, forkchoice=forkchoice, recent=(checkpoint,))
    if files.retention.archive:  # the later states are rebuilt from it
        rows += checkpoint.retained_rows()
        manifest = replace(manifest, retained=checkpoint, changes_since_retained=0)
    files.write_manifest(manifest, rows)
    files.index.release()
    files.states.newest = block.state
    persistence.historical_states.expire(everything=True)
    chain.restart_at(block)
    return HeadChange((), (block,))
