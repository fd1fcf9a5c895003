"""The conductor's spans: the root and the seal of each block it seals, and the failover that made it the leader."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.building import SPREAD_S
from flashblocks.tracing.context import TraceRoot, block_root, failover_root
from flashblocks.tracing.recorded import Attribute
from flashblocks.tracing.stages import Stages
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS

BLOCKS_REMEMBERED_MAX = 16
LATE_NEWS_S = 0.25
"""How much later than it happened the event loop may hear of a commit: a leader lost before that was another one."""
HAND_OVER_S_MAX = 5.0
"""The successor's claim follows within this time, or is another story."""
SETTLE_S = 1.0
"""After so long every group has a sealed block, and has told of it."""


class _Over(msgspec.Struct):
    """A sealed block whose root is not recorded yet."""

    root: TraceRoot
    began: float
    ended: float
    attributes: dict[str, Attribute]


class BlockTrace:
    """The roots of block traces. Every conductor follows along; of each block one records the root: who seals the next.

    (Where blocks are shorter than SETTLE_S, the next but some.) So there is one also if its leader has died, and it
    ends when everybody has the block: the last that is told of (`imported`).
    """

    def __init__(self, stages: Stages, chain_id: int, node: str, block_time_s: float = 2.0) -> None:
        self._stages, self._chain_id, self._node = stages, chain_id, node
        self._lag = max(1, math.ceil(SETTLE_S / block_time_s))
        self._began: OrderedDict[int, float] = OrderedDict()
        self._told: OrderedDict[int, bool] = OrderedDict()
        self._over: OrderedDict[int, _Over] = OrderedDict()
        self._sealing: tuple[int, TraceRoot | None, float] | None = None
        self._sealed: tuple[int, float] = (-1, 0.0)

    def trace_of(self, payload_id: bytes) -> TraceRoot:
        """The root that a payload's spans hang below."""
        return self._stages.tracer.sampled(block_root(self._chain_id, payload_id))

    def began(self, number: int, at: float) -> None:
        """The first sign of a block of this height, which goes on from the one before; later ones do not count."""
        if number not in self._began:
            if at - self._sealed[1] < SETTLE_S:
                self.imported(number - 1, at)  # by whoever leads, or it could not begin
            before, sealed_at = self._sealed
            self._began[number] = min(at, sealed_at) if number == before + 1 and at - sealed_at < SETTLE_S else at
            if len(self._began) > BLOCKS_REMEMBERED_MAX:
                self._began.popitem(last=False)

    def told(self, number: int, sampled: bool) -> None:
        """Whether this flashblock's builder records anything of it: its word counts for the block, not the sampler's.

        It does, whatever the sampler says, where leadership changed. It does not of most blocks every 200 ms that hold
        nothing of users.
        """
        self._told[number] = self._told.get(number, False) or sampled
        if len(self._told) > BLOCKS_REMEMBERED_MAX:
            self._told.popitem(last=False)

    def sealing(self, number: int, root: TraceRoot | None, slot_start: float, now: float) -> None:
        """The op-node asks for a seal; `root` is the trace its call names."""
        self._sealing = (number, root, now)
        start = max(slot_start, self._sealed[1])
        self._began[number] = min(self._began.get(number, now), max(start, 0.0) or now)

    def sealed(
        self, number: int, node: str, payload_id: bytes | None, block_hash: bytes, epoch: int, now: float
    ) -> None:
        """A block was sealed, by whomever."""
        self._close(number - self._lag, node == self._node)
        began = self._began.pop(number, now)
        asked = self._sealing if self._sealing is not None and self._sealing[0] == number else None
        root = self.trace_of(payload_id) if payload_id is not None else asked[1] if asked is not None else None
        self._sealed = number, now
        if root is None:
            return
        told = self._told.get(number, root.sampled)
        if told or number % BLOCKS_IN_TWO_SECONDS:
            root = root._replace(sampled=told)
        attributes: dict[str, Attribute] = {
            names.BLOCK_NUMBER: number,
            names.BLOCK_HASH: "0x" + block_hash.hex(),
            names.EPOCH: epoch,
            names.OUTCOME: "ok" if payload_id is not None else "fallback",
        }
        if payload_id is not None:
            attributes[names.PAYLOAD_ID] = "0x" + payload_id.hex()
        self._over[number] = _Over(root, began, now + SPREAD_S, attributes)
        if len(self._over) > BLOCKS_REMEMBERED_MAX:
            self._over.popitem(last=False)
        if node == self._node:
            seal_began = asked[2] if asked is not None else now
            self._stages.observe(names.SEAL, now - seal_began, root)
            self._stages.tracer.stage(root, names.SEAL, seal_began, now, attributes)
            if payload_id is None:  # nobody else knows which trace this is
                self._close(number, True)

    def imported(self, number: int, at: float) -> None:
        """A group has the block since that moment."""
        over = self._over.get(number)
        if over is not None:
            over.ended = max(over.ended, at)

    def _close(self, number: int, ours: bool) -> None:
        over = self._over.pop(number, None)
        if over is not None and ours:
            self._stages.tracer.root(over.root, names.BLOCK, over.began, over.ended, over.attributes)
            if over.root.sampled:
                self._stages.tracer.hurry()  # if we die now, nobody would record it again


class FailoverTrace:
    """One failover after another, as the new leader's conductor sees it: steps in order, each ending where it says."""

    def __init__(self, stages: Stages, chain_id: int) -> None:
        self._stages, self._chain_id = stages, chain_id
        self._last_commit: float | None = None
        self._noticed: float | None = None
        self._elected: float | None = None
        self._claimed: tuple[int, float] | None = None
        self._starting: float | None = None
        self._resumed: float | None = None
        self._hand_over: tuple[float, float, float | None] | None = None  # last commit, begun, leadership lost
        self._leader, self._lost_leader = "", ""
        self.on_finished: Callable[[dict[str, Any]], None] = lambda told: None
        """Hears of each failover that is over: its epoch, cause and trace, how long it took and each of its steps."""

    def handing_over(self, now: float) -> None:
        """This leader gives leadership away, because its group cannot go on or somebody asked for it."""
        self._hand_over = (self._last_commit if self._last_commit is not None else now, now, None)

    def claimed_elsewhere(self, epoch: int, now: float, node: str = "") -> None:
        """Another node leads: what happened here before belongs to its failover's trace."""
        lost, self._leader = self._leader, node or self._leader
        hand_over, self._hand_over = self._hand_over, None
        if hand_over is None:
            return
        last_commit, began, ended = hand_over
        if ended is None or now - ended > HAND_OVER_S_MAX:
            return  # it failed, or is long past
        root = failover_root(self._chain_id, epoch)
        attributes: dict[str, Attribute] = {names.EPOCH: epoch, names.CAUSE: "transfer", names.OUTCOME: "ok"}
        attributes |= _leaders(lost, node)
        for name, start, end in ((names.DETECT, last_commit, began), (names.HAND_OVER, began, ended)):
            self._stages.observe(name, end - start, root)
            self._stages.tracer.stage(root, name, start, end, attributes, whose=lost)

    def committed(self, ours: bool, number: int, index: int, now: float, node: str = "") -> None:
        """A flashblock or block of `node` was committed; the first of ours after a claim ends the failover."""
        self._leader = node or self._leader
        if ours and self._claimed is not None:
            self._finish(number, index, now)
        self._last_commit = now

    def elected(self, leading: bool, noticed_at: float | None, now: float) -> None:
        """Raft made this node the leader, or no longer; `noticed_at` is when the old one's connection broke."""
        self._claimed = self._starting = self._resumed = None
        self._elected = now if leading else None
        if self._hand_over is not None:
            self._hand_over = None if leading else (*self._hand_over[:2], now)
        last = self._last_commit
        this_one = noticed_at is not None and (last is None or noticed_at > last - LATE_NEWS_S)
        self._noticed = noticed_at if this_one else None

    def claimed(self, epoch: int, now: float, node: str = "") -> None:
        """Our claim is committed; `node` is our name."""
        self._lost_leader, self._leader = self._leader, node
        if self._elected is not None:
            self._claimed = (epoch, now)

    def trace_id(self, epoch: int) -> str:
        """The id of the trace of the failover that ends in this epoch, for the log."""
        return f"{failover_root(self._chain_id, epoch).trace_id:032x}"

    def starting(self, now: float) -> None:
        """The own sequencer is told to start (again, perhaps)."""
        if self._starting is None and self._claimed is not None:
            self._starting = now

    def started(self, now: float) -> None:
        """It runs, level with the ledger."""
        if self._resumed is None:
            self._resumed = now

    def _finish(self, number: int, index: int, now: float) -> None:
        assert self._claimed is not None and self._elected is not None
        epoch, claimed = self._claimed
        root = failover_root(self._chain_id, epoch)
        noticed = self._noticed
        first = self._last_commit
        start = min(each for each in (first, noticed, self._elected) if each is not None)
        cause = "start" if first is None else "transfer" if noticed is None else "leader lost"
        attributes: dict[str, Attribute] = {
            names.EPOCH: epoch,
            names.CAUSE: cause,
            names.BLOCK_NUMBER: number,
            names.FLASHBLOCK_INDEX: index,
            names.OUTCOME: "ok",
        }
        attributes |= _leaders(self._lost_leader, self._leader)
        starting = self._starting if self._starting is not None else claimed
        resumed = self._resumed if self._resumed is not None else starting
        steps: list[tuple[str, float, float]] = []
        if noticed is not None:  # else the old leader tells of its side
            steps = [(names.DETECT, start, noticed), (names.ELECT, noticed, self._elected)]
        steps += [
            (names.CLAIM, self._elected, claimed),
            (names.CATCH_UP, claimed, starting),
            (names.RESUME, starting, resumed),
            (names.FIRST_FLASHBLOCK, resumed, now),
        ]
        for name, began, ended in steps:
            self._stages.observe(name, ended - began, root)
            whose = self._lost_leader if name == names.DETECT else self._leader
            self._stages.tracer.stage(root, name, began, ended, attributes, whose=whose)
        self._stages.observe(names.FAILOVER, now - start, root)
        self._stages.tracer.root(root, names.FAILOVER, start, now, attributes)
        self._claimed = self._elected = self._starting = self._resumed = None
        took_ms = {name.removeprefix("failover "): round(1000 * (ended - began), 1) for name, began, ended in steps}
        self.on_finished(
            {
                "epoch": epoch,
                "cause": cause,
                "from": self._lost_leader,
                "to": self._leader,
                "block": number,
                "index": index,
                "took_ms": round(1000 * (now - start), 1),
                "steps_ms": took_ms,
                "trace_id": f"{root.trace_id:032x}",
            }
        )


def _leaders(lost: str, new: str) -> dict[str, Attribute]:
    return {name: node for name, node in ((names.LOST_LEADER, lost), (names.NEW_LEADER, new)) if node}
