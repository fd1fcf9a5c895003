"""The conductor's traces: it hears the ledger's events and Raft's word on leadership, and records what they mean."""

from __future__ import annotations

import time

from flashblocks.actors.component.chain_files import read_chain_id
from flashblocks.actors.links.caller import CALLER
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

OFFERS_REMEMBERED_MAX = 1024


class ConductorTrace:
    """Spans of one conductor. Register it with `RaftNode.on_event` and `.on_leadership`; everything is on the loop."""

    def __init__(self, raft: RaftNode, stages: Stages, node: str, genesis_path: str, block_time_s: float) -> None:
        self.stages = stages
        chain_id = read_chain_id(genesis_path)
        self.blocks = BlockTrace(self.stages, chain_id, node, block_time_s)
        self.taken = (0, 0.0)
        """The newest block that our op-node has taken from us, and when it had it."""
        self.failover = FailoverTrace(self.stages, chain_id)
        self._raft, self._node = raft, node
        self._offers: dict[tuple[int, int], float] = {}

    def on_event(self, event: StateChange, replayed: bool) -> None:
        """The ledger applied something on this node."""
        if replayed:
            return
        now, ours = time.time(), event.node == self._node
        if isinstance(event, FlashblockAppended):
            self.blocks.began(event.number, now)
            context = parse_frame_context(event.traceparent)
            if context is not None:
                self.blocks.told(event.number, context.build.sampled)
            self.failover.committed(ours, event.number, event.index, now, event.node)
        elif isinstance(event, BlockSealed):
            block = self._raft.ledger.sealed_block(event.number)
            payload_id = None if block is None else block.payload_id
            self.blocks.sealed(event.number, event.node, payload_id, event.block_hash, event.epoch, now)
            self.failover.committed(ours, event.number, 0, now, event.node)
        elif isinstance(event, EpochClaimed | ChainRewound) and not ours:
            self.failover.claimed_elsewhere(event.epoch, now, event.node)
        elif isinstance(event, EpochClaimed | ChainRewound):
            self.failover.claimed(event.epoch, now, event.node)

    def on_leadership(self, leading: bool, term: int) -> None:
        """Raft made this node the leader, or no longer."""
        self.failover.elected(leading, self._raft.leader_lost_at, time.time())

    def offered(self, frame: FlashblockFrame) -> None:
        """A judged flashblock is proposed now."""
        now = time.time()
        self.blocks.began(frame.number, now)
        self._offers[frame.key] = now
        if len(self._offers) > OFFERS_REMEMBERED_MAX:  # of some nobody ever learns what became of them
            del self._offers[next(iter(self._offers))]

    def refused(self, frame: FlashblockFrame, reason: str) -> None:
        """It was not committed."""
        offered = self._offers.pop(frame.key, None)
        if offered is not None:
            self.stages.frame(frame, names.COMMIT, time.time() - offered, reason)

    def published(self, frame: FlashblockFrame, committed: float, ended: float) -> None:
        """It was committed at the one moment, and was published by the other."""
        offered, more = self._offers.pop(frame.key, None), {names.EPOCH: frame.epoch}
        if offered is not None:
            self.stages.frame(frame, names.COMMIT, committed - offered, ended=committed, more=dict(more))
        self.stages.frame(frame, names.PUBLISH, ended - committed, ended=ended, more=dict(more))

    def sealing(self, number: int, slot_start: float) -> None:
        """The op-node asks for this block's seal; its call names the block's trace."""
        caller = parse_traceparent(CALLER.get().traceparent)
        self.blocks.sealing(number, None if caller is None else root_of(caller), slot_start, time.time())

    def took(self, number: int) -> None:
        """Our op-node has this block now."""
        self.taken = (number, time.time())
        self.blocks.imported(*self.taken)

    def headers(self, payload_id: bytes | None, payload: ExecutionPayload) -> dict[str, str] | None:
        """What a call about this payload carries."""
        if payload_id is None:
            return None
        root = self.blocks.trace_of(payload_id)
        if is_muted_empty_block(payload.block_number, payload.transactions):
            root = root._replace(sampled=False)
        return {"traceparent": root.traceparent}
