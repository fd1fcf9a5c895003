"""The conductor's traces: it hears the ledger's events and Raft's word on leadership, and records what they mean."""

from __future__ import annotations

import time

from flashblocks.actors.component.chain_files import read_chain_id
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.commands import (
    BlockSealed,
    ChainRewound,
    EpochClaimed,
    FlashblockAppended,
    StateChange,
)
from flashblocks.tracing import names
from flashblocks.tracing.conducting import BlockTrace, FailoverTrace
from flashblocks.tracing.context import parse_frame_context, parse_traceparent, root_of
from flashblocks.tracing.stages import Stages
from flashblocks.wire.base_time import is_muted_empty_block
from flashblocks.wire.engine import ExecutionPayload
from flashblocks.wire.frames import FlashblockFrame

PENDING_PROPOSALS_MAX = 1024


class ConductorTrace:
    """Spans of one conductor. Register it with `RaftNode.on_event` and `.on_leadership`; everything is on the loop."""

    def __init__(self, raft: RaftNode, stages: Stages, node: str, genesis_path: str, block_time_s: float) -> None:
        self.stages = stages
        chain_id = read_chain_id(genesis_path)
        self.blocks = BlockTrace(self.stages, chain_id, node, block_time_s)
        self.last_imported = (0, 0.0)
        """The newest block that our op-node has taken from us, and when it had it."""
        self.failover = FailoverTrace(self.stages, chain_id)
        self._raft, self._node = raft, node
        self._proposed_at: dict[tuple[int, int], float] = {}

    def on_state_change(self, change: StateChange, replayed: bool) -> None:
        """The ledger applied something on this node."""
        if replayed:
            return
        now, is_own = time.time(), change.node == self._node
        if isinstance(change, FlashblockAppended):
            self.blocks.began(change.number, now)
            context = parse_frame_context(change.traceparent)
            if context is not None:
                self.blocks.told(change.number, context.build.sampled)
            self.failover.committed(is_own, change.number, change.index, now, change.node)
        elif isinstance(change, BlockSealed):
            block = self._raft.replicated_state.sealed_block(change.number)
            payload_id = None if block is None else block.payload_id
            self.blocks.sealed(change.number, change.node, payload_id, change.block_hash, change.epoch, now)
            self.failover.committed(is_own, change.number, 0, now, change.node)
        elif isinstance(change, EpochClaimed | ChainRewound) and not is_own:
            self.failover.claimed_elsewhere(change.epoch, now, change.node)
        elif isinstance(change, EpochClaimed | ChainRewound):
            self.failover.claimed(change.epoch, now, change.node)

    def on_leadership(self, leading: bool, term: int) -> None:
        """Raft made this node the leader, or no longer."""
        self.failover.elected(leading, self._raft.leader_lost_at, time.time())

    def on_proposed(self, frame: FlashblockFrame) -> None:
        """A judged flashblock is proposed now."""
        now = time.time()
        self.blocks.began(frame.number, now)
        self._proposed_at[frame.key] = now
        if len(self._proposed_at) > PENDING_PROPOSALS_MAX:  # of some nobody ever learns what became of them
            del self._proposed_at[next(iter(self._proposed_at))]

    def on_rejected(self, frame: FlashblockFrame, reason: str) -> None:
        """It was not committed."""
        proposed_at = self._proposed_at.pop(frame.key, None)
        if proposed_at is not None:
            self.stages.frame(frame, names.COMMIT, time.time() - proposed_at, reason)

    def on_published(self, frame: FlashblockFrame, committed: float, ended: float) -> None:
        """It was committed at the one moment, and was published by the other."""
        proposed_at, more = self._proposed_at.pop(frame.key, None), {names.EPOCH: frame.epoch}
        if proposed_at is not None:
            self.stages.frame(frame, names.COMMIT, committed - proposed_at, ended=committed, more=dict(more))
        self.stages.frame(frame, names.PUBLISH, ended - committed, ended=ended, more=dict(more))

    def on_seal_requested(self, number: int, slot_start: float) -> None:
        """The op-node asks for this block's seal; its call names the block's trace."""
        caller = parse_traceparent(CALLER.get().traceparent)
        self.blocks.sealing(number, None if caller is None else root_of(caller), slot_start, time.time())

    def on_imported(self, number: int) -> None:
        """Our op-node has this block now."""
        self.last_imported = (number, time.time())
        self.blocks.imported(*self.last_imported)

    def headers(self, payload_id: bytes | None, payload: ExecutionPayload) -> dict[str, str] | None:
        """What a call about this payload carries."""
        if payload_id is None:
            return None
        root = self.blocks.trace_of(payload_id)
        if is_muted_empty_block(payload.block_number, payload.transactions):
            root = root._replace(sampled=False)
        return {"traceparent": root.traceparent}
