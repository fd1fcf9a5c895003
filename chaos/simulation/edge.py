"""The simulated public side of a cluster: stream subscribers, an rpc-node and transaction senders.

The rpc-node runs the production pending-state core. Everything that subscribers and clients observe is recorded as
history events for `flashblocks.chaos.checking.checker`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.websocket.connections import Query
from flashblocks.chaos.history import (
    FlashblockSeen,
    GapAnnounced,
    HistoryEvent,
    PendingRead,
    PreconfirmationInvalidated,
    RewindAnnounced,
    TransactionPreconfirmed,
    TransactionSent,
)
from flashblocks.chaos.simulation.blocks import (
    Block,
    decode_cached,
    sender_and_nonce,
    transaction_hash,
    transfer_transaction,
)
from flashblocks.chaos.simulation.execution import ChainDisk, SimulatedExecutionClient
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Network, ReconnectingLink
from flashblocks.rpc_node.actions import (
    Action,
    BackfillAction,
    ExecuteAction,
    InvalidateAction,
    PublishAction,
    RequestResendAction,
    RewindAction,
    SealAction,
)
from flashblocks.rpc_node.decoding import event_from_frame
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent
from flashblocks.rpc_node.pending import PendingStateMachine
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import data

EventRecorder = Callable[[HistoryEvent], None]

REPLAY_LISTEN_S = 1.0
TICK_S = 0.1
CONFIRM_S = 0.5
READ_S = 0.25
RESEND_S = 1.0
CALL_S_MAX = 0.5
BACKFILL_TRIES_MAX = 4
EDGE = "edge"
INDEX_MAX = 1_000


def to_seen_event(at: float, source: str, frame: FlashblockFrame, edge: bool) -> FlashblockSeen:
    """Convert a flashblock frame to the history event that the checker needs."""
    flashblock = decode_cached(frame.body)
    return FlashblockSeen(
        at,
        source,
        frame.number,
        frame.index,
        data(frame.payload_id),
        None if flashblock.base is None else data(frame.parent_hash),
        data(frame.block_hash),
        tuple(data(transaction_hash(raw)) for raw in flashblock.diff.transactions),
        frame.epoch,
        edge,
    )


class StreamObserver:
    """A subscriber that records the streams of every proxy (edge) and every conductor.

    It starts at the current position. After reconnecting to a proxy it resumes after the last flashblock it saw; each
    new connection to a conductor is recorded as a separate source.
    """

    def __init__(
        self, network: Network, process: Process, streams: list[tuple[str, bool]], record: EventRecorder
    ) -> None:
        self.network = network
        self.process = process
        self._streams = streams
        self._record = record
        self._connections: dict[str, int] = {}
        self._last: dict[str, tuple[int, int]] = {}
        self._rewound: dict[str, int] = {}

    def start(self) -> None:
        """Subscribe to every stream."""
        for slot, edge in self._streams:
            note = partial(self._record_frame, slot, edge)
            change = partial(self._on_change, slot)
            ReconnectingLink(
                self.network,
                self.process,
                slot,
                note,
                change,
                partial(self._resume_query, slot) if edge else lambda: None,
            )

    def _resume_query(self, slot: str) -> Query | None:
        last = self._last.get(slot)
        return None if last is None else Query("/ws", (last[0], last[1] + 1), {}, self._rewound.get(slot, 0))

    def _on_change(self, slot: str, up: bool) -> None:
        if up:
            self._connections[slot] = self._connections.get(slot, 0) + 1

    def _record_frame(self, slot: str, edge: bool, frame: FlashblockFrame | AnnounceGapFrame | RewindFrame) -> None:
        name = slot.partition(":")[0]
        source = name if edge else f"{name}#{self._connections[slot]}"
        if isinstance(frame, AnnounceGapFrame):
            gap = GapAnnounced(self.process.clock.now, source, frame.number, frame.index_from, frame.index_to)
            self._record(gap)
        elif isinstance(frame, RewindFrame):
            self._record(RewindAnnounced(self.process.clock.now, source, frame.epoch, frame.number))
            is_new = frame.epoch > self._rewound.get(slot, 0)
            self._rewound[slot] = max(frame.epoch, self._rewound.get(slot, 0))
            if is_new and self._last.get(slot, (0, 0))[0] > frame.number:
                self._last[slot] = (frame.number, INDEX_MAX)
        else:
            self._last[slot] = frame.key
            self._record(to_seen_event(self.process.clock.now, source, frame, edge))


class SimulatedRpcNode:
    """A simulated rpc-node: the production pending-state core on top of a fake chain."""

    def __init__(
        self,
        network: Network,
        process: Process,
        disk: ChainDisk,
        proxies: list[str],
        clients: list[str],
        record: EventRecorder,
    ) -> None:
        self.network = network
        self.process = process
        self.chain = SimulatedExecutionClient(network, process, disk, clients)
        head = self.chain.head
        self.machine = PendingStateMachine(BlockRef(head.number, head.hash), stored_hash=disk.canonical.get)
        self._proxies = proxies
        self._clients = clients
        self._record = record
        self._resending: ReconnectingLink | None = None
        self._backfilling = False
        self._shown: tuple[bytes, int] | None = None
        """Payload id and index of the newest flashblock visible in `pending`."""

    def start(self) -> None:
        """Subscribe to the proxies and start the periodic tasks."""
        for slot in self._proxies:
            ReconnectingLink(self.network, self.process, slot, self._on_frame, start=self.machine.next_position)
        self.process.every(TICK_S, self._tick)
        self.process.every(CONFIRM_S, self._poll_heads)
        self.process.every(READ_S, self._read)

    def _tick(self) -> None:
        self._apply_actions(self.machine.tick(self.process.clock.now))

    def _read(self) -> None:
        """Record a client's read of `latest` and `pending`, computed as the real rpc-node computes it."""
        now = self.process.clock.now
        latest = self.chain.head
        number = latest.number
        transactions = latest.transactions
        followed = self.chain.followed.get(self._shown[0]) if self._shown is not None else None
        if followed is not None and self._shown is not None:
            steps = followed.steps[: self._shown[1] + 1]
            if followed.header.parent_hash == latest.hash:
                number = followed.header.number
                transactions = tuple(raw for step in steps for raw in step.flashblock.diff.transactions)
        hashes = tuple(data(transaction_hash(raw)) for raw in transactions)
        self._record(PendingRead(now, self.process.name, latest.number, number, hashes))

    def _on_frame(self, frame: FlashblockFrame | AnnounceGapFrame | RewindFrame) -> None:
        now = self.process.clock.now
        if isinstance(frame, RewindFrame):
            self._apply_actions(self.machine.on_rewind(now, frame))
            return
        if isinstance(frame, AnnounceGapFrame):
            self._apply_actions(self.machine.on_gap_announced(now, frame.number, frame.index_from))
        elif (
            not self.machine.has_flashblock(frame.number, frame.index, frame.digest) or frame.epoch > self.machine.epoch
        ):
            self._apply_actions(self.machine.on_flashblock(now, event_from_frame(frame)))

    def _apply_actions(self, actions: list[Action]) -> None:
        now = self.process.clock.now
        for action in actions:
            match action:
                case ExecuteAction(arrival):
                    assert arrival.flashblock is not None
                    status = self.chain.apply(arrival.flashblock, committed=arrival.epoch > 0)[0]
                    outcome = self.machine.on_executed(now, arrival, status.value)  # type: ignore[arg-type]
                    self._apply_actions(outcome)
                case SealAction(block, _, _):
                    if self.chain.commit_followed_block(block.hash):
                        self.chain.set_head(block.hash)
                case RewindAction(block):
                    self.chain.set_head(block.hash)
                case InvalidateAction(number=number, lost=lost):
                    self._shown = None
                    self._record(
                        PreconfirmationInvalidated(now, self.process.name, number, tuple(data(one) for one in lost))
                    )
                case PublishAction(arrival):
                    self._shown = (arrival.payload_id, arrival.index)
                    for raw in arrival.flashblock.diff.transactions if arrival.flashblock is not None else ():
                        self._record(TransactionPreconfirmed(now, data(transaction_hash(raw)), arrival.number))
                case RequestResendAction(number, index):
                    self._resend(number, index)
                case BackfillAction():
                    if not self._backfilling:
                        self._backfilling = True
                        self.process.spawn(self._backfill(action))
                case _:
                    pass
        self.machine.check()

    def _resend(self, number: int, index: int) -> None:
        if self._resending is not None:
            return
        slot = self._proxies[int(self.process.clock.draw() * len(self._proxies))]
        self._resending = ReconnectingLink(
            self.network, self.process, slot, self._on_frame, start=lambda: (number, index)
        )
        self.process.after(REPLAY_LISTEN_S, self._end_resend)

    def _end_resend(self) -> None:
        if self._resending is not None:
            self._resending.close()
            self._resending = None

    async def _backfill(self, wanted: BackfillAction) -> None:
        try:
            first = int(self.process.clock.draw() * len(self._clients))
            for offset in range(BACKFILL_TRIES_MAX):
                client = self._clients[(first + offset) % len(self._clients)]
                try:
                    if await self._backfill_from(client, wanted):
                        return
                except (RpcRejected, RpcNoResponse):
                    continue
        finally:
            self._backfilling = False

    async def _backfill_from(self, client: str, wanted: BackfillAction) -> bool:
        last = wanted.last
        if last is None:
            last = (await self._call(client, "latest")).number
            if last < wanted.first:
                return False
        for number in range(wanted.first, last + 1):
            block: Block = await self._call(client, "block", number)
            if number == wanted.last and wanted.tip_hash not in (None, block.hash):
                return False
            if not await self._import(client, block):
                return False
        return True

    async def _import(self, client: str, block: Block) -> bool:
        branch = [block]
        while self.chain.state_of(branch[-1].parent_hash) is None:
            branch.append(await self._call(client, "block", branch[-1].parent_hash))
        for each in reversed(branch):
            if each.envelope is None or self.chain.import_block(each.envelope) != "VALID":
                return False
            hashes = tuple(transaction_hash(raw) for raw in each.transactions)
            event = CanonicalBlockEvent(each.number, each.hash, each.parent_hash, hashes)
            actions = self.machine.on_canonical_block(self.process.clock.now, event)
            if self.machine.head.hash == each.hash:
                self.chain.set_head(each.hash)
            self._apply_actions(actions)
        return True

    async def _call(self, slot: str, method: str, *arguments: object) -> Block:
        block: Block = await self.network.call(self.process, slot, method, *arguments, timeout_s=CALL_S_MAX)
        return block

    def _poll_heads(self) -> None:
        for _ in range(2):
            client = self._clients[int(self.process.clock.draw() * len(self._clients))]
            self.process.spawn(self._observe(client))

    async def _observe(self, client: str) -> None:
        try:
            block = await self._call(client, "latest")
        except (RpcRejected, RpcNoResponse):
            return
        now = self.process.clock.now
        self._apply_actions(self.machine.on_client_block(now, client, BlockRef(block.number, block.hash)))

    def check(self) -> None:
        """Assert the invariants of the pending-state core."""
        self.machine.check()


def _is_unsealed(raw: bytes, nonces: dict[int, int]) -> bool:
    sender, nonce = sender_and_nonce(raw)
    return nonce >= nonces.get(sender, 0)


class SimulatedSenders:
    """Simulated users, each with its own nonce, who resend their transactions to every pool until they are sealed."""

    def __init__(
        self,
        network: Network,
        process: Process,
        clients: list[str],
        period_s: float,
        senders: int,
        record: EventRecorder,
    ) -> None:
        self.network = network
        self.process = process
        self._clients = clients
        self._period_s = period_s
        self._record = record
        self._nonces = dict.fromkeys(range(1, senders + 1), 0)
        self._waiting: list[tuple[float, bytes]] = []

    def start(self) -> None:
        """Start sending transactions periodically."""
        self.process.every(self._period_s, self._send)
        self.process.every(RESEND_S, self._resend_unsealed)

    def _send(self) -> None:
        sender = 1 + int(self.process.clock.draw() * len(self._nonces))
        raw = transfer_transaction(sender, self._nonces[sender])
        self._nonces[sender] += 1
        self._record(TransactionSent(self.process.clock.now, data(transaction_hash(raw))))
        self._waiting.append((self.process.clock.now, raw))
        self._broadcast(raw)

    def _broadcast(self, raw: bytes) -> None:
        for client in self._clients:
            self.network.post(self.process, client, "submit", raw)

    def _resend_unsealed(self) -> None:
        nonces: dict[int, int] = {}
        for client in self._clients:
            component = self.network.slots[client].component
            if component is not None:
                nonces = component.head.state.nonces
                break
        self._waiting = [one for one in self._waiting if _is_unsealed(one[1], nonces)]
        for sent_at, raw in self._waiting:
            if self.process.clock.now - sent_at > RESEND_S:
                self._broadcast(raw)
