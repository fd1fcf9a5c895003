"""One member of the Raft group, as an asyncio program sees it: propose, be told, hand leadership on.

The consensus itself runs in a thread of its own; everything public here belongs to the event loop that called
`start`. A proposal has three outcomes that are never folded into each other: done (Accepted), refused
(Refused: certainly no effect), and unknown (Unknown: it may or may not take effect, now or later).
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.raft.elections import LEADER
from flashblocks.raft.journal import Journal, StorageError, is_disk_full
from flashblocks.raft.membership import MemberChange, MemberChangeRejected
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.syncobj import (
    COMMAND_ENTRY_PREFIX,
    DISCARDED,
    MISSING_LEADER,
    NOT_LEADER,
    QUEUE_FULL,
    ROLES,
    SUCCESS,
    Consensus,
)
from flashblocks.replicated_state.commands import (
    ENTRY_SIZE_BYTES_MAX,
    Command,
    CommandResult,
    ProposalOutcome,
    Rejected,
    RejectionReason,
    StateChange,
    UnknownOutcome,
    decode_command,
    encode_command,
)
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.replicated_state.state_machine import StateMachine

TRANSFER_RETRY_S: Final = 0.002
"""How often a transfer looks whether its target is level, and whether leadership has moved."""
TRANSFER_RESEND_S: Final = 0.1
UNKNOWN_REASONS: Final = {DISCARDED: "discarded"}

_log = logging.getLogger(__name__)


class LeadershipTransferred(msgspec.Struct, frozen=True):
    """Leadership is elsewhere now: `leader` leads in `term`."""

    leader: str
    term: int


class Member(msgspec.Struct, frozen=True):
    """One member as this node sees it. `match_index` and `lag_entries` are known to the leader only."""

    id: str
    address: str
    voter: bool
    connected: bool
    match_index: int | None
    lag_entries: int | None


StateChangeCallback = Callable[[StateChange, bool], None]
"""(event, replayed): `replayed` is True for what the majority had committed before it reached this process:
journal replay at start, catching up after an absence, a snapshot. False for what is committed live."""

LeadershipCallback = Callable[[bool, int], None]
"""(leading, term), called whenever this node becomes leader or ceases to be it."""

FaultCallback = Callable[[str], None]
"""Why the node stopped taking part (disk full, damaged journal, a bug); the shell restarts or gives up."""


class RaftNode:
    """A voting member. Construct it, register callbacks, `await start()`; `await close()` leaves nothing behind."""

    def __init__(self, settings: RaftSettings) -> None:
        self._settings = settings
        self._change_callbacks: list[StateChangeCallback] = []
        self._leadership_callbacks: list[LeadershipCallback] = []
        self._fault_callbacks: list[FaultCallback] = []
        self._genesis = StateMachine(settings.genesis_number, settings.genesis_hash).state
        self._loop: asyncio.AbstractEventLoop | None = None
        self._consensus: Consensus | None = None
        self._journal: Journal | None = None
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._requests: deque[Callable[[Consensus], None]] = deque()
        self._outstanding: set[asyncio.Future[ProposalOutcome]] = set()
        self._transferring = False
        self._low_priority = False
        self._fault: str | None = None
        self._disk_full = False

    async def start(self) -> None:
        """Open journal and snapshot, bind the port, start the thread; does not wait for other members.

        Raises JournalDamaged (then `journal.move_aside` and start again), JournalFull, or OSError (port in use,
        directory locked by another process).
        """
        if self._thread is not None:
            raise RuntimeError("the node is already started")
        self._loop = asyncio.get_running_loop()
        self._stop.clear()
        self._fault, self._disk_full = None, False
        self._journal = await asyncio.to_thread(self._open_journal)
        try:
            self._consensus = Consensus(self._settings, self._journal, self)
            self._consensus.low_priority = self._low_priority
            try:
                self._consensus.transport.listen()
            except BaseException:
                self._consensus.shut_down()
                raise
        except BaseException:
            self._journal._destroy()
            self._journal = self._consensus = None
            raise
        name = f"raft-{self._settings.node_id}"
        self._thread = threading.Thread(target=self._run, args=(self._consensus,), name=name, daemon=True)
        self._thread.start()

    def _open_journal(self) -> Journal:
        settings = self._settings
        return Journal(settings.data_dir, settings.segment_bytes, settings.free_space_bytes_min)

    async def close(self) -> None:
        """Stop; outstanding proposals end as Unknown("closed"). Idempotent; leaves no thread, port or task."""
        thread, self._thread = self._thread, None
        if thread is None:
            return
        self._stop.set()  # seen within a tick; waking the thread now could write into a pipe that it just closed
        await asyncio.to_thread(thread.join)
        self._resolve_outstanding(UnknownOutcome("closed"))

    def set_low_priority(self, low_priority: bool) -> None:
        """Say whether other members had better lead: this one then stands for election later than they do."""
        self._low_priority = low_priority
        if self._consensus is not None:
            self._consensus.low_priority = low_priority

    async def propose(self, command: Command, timeout_s: float) -> ProposalOutcome:
        """Have the command committed and applied; its answer, decided by the ledger on a majority.

        On a node that does not lead the answer is Refused(not_leader): a command is never forwarded.
        """
        consensus = self._consensus
        if consensus is None or self._loop is None or not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        if self._transferring:
            return Rejected(RejectionReason.TRANSFERRING, "leadership is being handed over")
        encoded = encode_command(command)
        if len(encoded) > ENTRY_SIZE_BYTES_MAX:
            return Rejected(RejectionReason.TOO_LARGE, f"{len(encoded)} bytes, at most {ENTRY_SIZE_BYTES_MAX}")
        future: asyncio.Future[ProposalOutcome] = self._loop.create_future()
        self._outstanding.add(future)
        consensus.submit(encoded, partial(self._on_result, future))
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return UnknownOutcome("timeout")
        finally:
            self._outstanding.discard(future)

    @property
    def replicated_state(self) -> ReplicatedState:
        """The ledger as applied on this node so far, frozen. Callbacks may lag behind it, never run ahead of it."""
        return self._consensus.state_machine.state if self._consensus is not None else self._genesis

    async def state_and_unapplied_commands(self) -> tuple[ReplicatedState, list[Command]]:
        """The ledger, and what this node's log has after it: a majority may have committed that too, or may never."""
        loop, consensus = self._loop, self._consensus
        if loop is None or consensus is None or not self._running:
            return self.replicated_state, []
        future: asyncio.Future[tuple[ReplicatedState, list[Command]]] = loop.create_future()

        def read_log(consensus: Consensus) -> None:
            self._call_on_loop(_resolve, future, (consensus.state_machine.state, self._unapplied_commands(consensus)))

        self._requests.append(read_log)
        consensus.wake()
        return await future

    @property
    def node_id(self) -> str:
        """This node's name among the members."""
        return self._settings.node_id

    @property
    def is_leader(self) -> bool:
        """Whether this node believes to lead. Two nodes may for a moment: only a claimed epoch proves anything."""
        return self._running and self._consensus is not None and self._consensus.role() == LEADER

    def leader(self) -> str | None:
        """The member this node believes to lead, or None."""
        return self._consensus.leader_name() if self._running and self._consensus is not None else None

    @property
    def term(self) -> int:
        """The current Raft term; a fresh leader may claim an epoch equal to it (terms only grow)."""
        return int(self._consensus.stats()["term"]) if self._consensus is not None else 0

    @property
    def leader_lost_at(self) -> float | None:
        """When the connection to a leader broke last (Unix seconds), None if it never did; for traces only."""
        return self._consensus.leader_lost_at if self._consensus is not None else None

    @property
    def caught_up(self) -> bool:
        """Whether this node has applied everything that its leader, with whom it is in contact, had committed."""
        return self._running and self._consensus is not None and self._consensus.is_caught_up()

    @property
    def fault(self) -> str | None:
        """Why the node stopped taking part, or None while it does."""
        return self._fault

    @property
    def disk_full(self) -> bool:
        """Whether the node stopped because there is no room: then it can be closed and started again."""
        return self._disk_full

    @property
    def disk_slow(self) -> bool:
        """Whether its disk holds up each flashblock that this node leads."""
        return self._running and self._journal is not None and self._journal.slow

    @property
    def _running(self) -> bool:
        return self._thread is not None and self._fault is None

    def on_state_change(self, callback: StateChangeCallback) -> None:
        """Call back for every event applied on this node, in order, on the event loop. Register before `start`."""
        self._change_callbacks.append(callback)

    def on_leadership(self, callback: LeadershipCallback) -> None:
        """Call back on every change of leadership of this node, on the event loop, in order with the events."""
        self._leadership_callbacks.append(callback)

    def on_fault(self, callback: FaultCallback) -> None:
        """Call back once if the node stops taking part by itself, on the event loop."""
        self._fault_callbacks.append(callback)

    async def transfer_leadership(
        self, target: str | None, timeout_s: float
    ) -> LeadershipTransferred | Rejected | UnknownOutcome:
        """Hand leadership to `target` (None: the most caught-up connected member) and wait until it is elsewhere.

        New proposals are refused (transferring) meanwhile, so that the target can catch up; outstanding
        ones end first. Refused: not_leader, unknown_target, not_caught_up (leadership stays here).
        Unknown("timeout"): look at `leader()`.
        """
        if not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        if target is not None and (target == self.node_id or target not in self._addresses()):
            return Rejected(RejectionReason.UNKNOWN_TARGET, f"{target!r} is not another member")
        if self._transferring:
            return Rejected(RejectionReason.TRANSFERRING, "leadership is already being handed over")
        self._transferring = True
        try:
            return await self._transfer(target, timeout_s)
        finally:
            self._transferring = False

    async def _transfer(
        self, target: str | None, timeout_s: float
    ) -> LeadershipTransferred | Rejected | UnknownOutcome:
        requested_at: float | None = None
        try:
            async with asyncio.timeout(timeout_s):
                if self._outstanding:
                    await asyncio.wait(self._outstanding)
                while (leader := self.leader()) is None or leader == self.node_id:
                    now = time.monotonic()
                    if self.is_leader and (requested_at is None or now - requested_at > TRANSFER_RESEND_S):
                        chosen = target if target is not None else self._best_successor()
                        if chosen is not None and await self._request_takeover(chosen):
                            requested_at = now
                    await asyncio.sleep(TRANSFER_RETRY_S)
        except TimeoutError:
            if requested_at is not None or not self.is_leader:
                return UnknownOutcome("timeout")
            return Rejected(
                RejectionReason.NOT_CAUGHT_UP,
                f"{target or 'no other member'} is not connected or not level with this leader",
            )
        return LeadershipTransferred(leader, self.term)

    def _best_successor(self) -> str | None:
        candidates = [member for member in self.members() if member.connected and member.id != self.node_id]
        return max(candidates, key=lambda member: (member.match_index or 0, member.id)).id if candidates else None

    async def _request_takeover(self, target: str) -> bool:
        """Send the request if the target's log is level now; whether it was sent."""
        assert self._loop is not None and self._consensus is not None
        loop, sent = self._loop, self._loop.create_future()

        def on_result(_: CommandResult | None, reason: int) -> None:
            loop.call_soon_threadsafe(_resolve, sent, reason == SUCCESS)

        self._requests.append(lambda consensus: consensus.transfer_leadership(target, on_result))
        self._consensus.wake()
        return bool(await sent)

    def members(self) -> list[Member]:
        """All members, by name."""
        return [self._member(name, address) for name, address in sorted(self._addresses().items())]

    def _addresses(self) -> Mapping[str, str]:
        return self._consensus.membership.addresses if self._consensus is not None else self._settings.peers

    @property
    def membership_version(self) -> int:
        """1 for the members of the settings; grows with every change in this node's log."""
        return self._consensus.membership.version if self._consensus is not None else 1

    async def change_member(self, change: MemberChange, timeout_s: float) -> Rejected | UnknownOutcome | None:
        """Add a member (which may start before or after) or remove one; None once a majority has agreed.

        Only the leader can, and not while an earlier change is on its way: Refused(not_leader, membership).
        A removed member is not told: it goes on as a follower that nobody listens to, and should be stopped.
        """
        if not self.is_leader or self._loop is None or self._consensus is None:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        committed: asyncio.Future[Rejected | UnknownOutcome | None] = self._loop.create_future()

        def on_result(_: CommandResult | None, reason: int) -> None:
            self._call_on_loop(_resolve, committed, None if reason == SUCCESS else _to_outcome(None, reason))

        def propose(consensus: Consensus) -> None:
            try:
                consensus.propose_change(change, on_result)
            except MemberChangeRejected as error:
                self._call_on_loop(_resolve, committed, Rejected(RejectionReason.MEMBERSHIP, str(error)))

        self._requests.append(propose)
        self._consensus.wake()
        try:
            async with asyncio.timeout(timeout_s):
                return await committed
        except TimeoutError:
            return UnknownOutcome("timeout")

    def _member(self, name: str, address: str) -> Member:
        consensus = self._consensus
        if consensus is None or not self._running:
            return Member(name, address, True, False, None, None)
        last = int(consensus.stats()["last_index"])
        if name == self.node_id:
            match: int | None = last if self.is_leader else None
            connected = True
        else:
            match = consensus.match_index(name)
            connected = name in consensus.transport.connected()
        return Member(name, address, True, connected, match, None if match is None else max(0, last - match))

    def status(self) -> dict[str, Any]:
        """JSON-able: node, role, leader, term, commit_index, last_applied, log entries and bytes, connected, fault …"""
        consensus, state = self._consensus, self.replicated_state
        status: dict[str, Any] = {
            "node": self.node_id,
            "role": ROLES[consensus.role()] if consensus is not None and self._running else "stopped",
            "leader": self.leader(),
            "caught_up": self.caught_up,
            "fault": self._fault,
            "epoch": state.epoch,
            "owner": state.owner,
            "head_number": state.head_number,
            "open_number": state.open_block.number if state.open_block is not None else None,
            "open_last_index": state.open_block.last_index if state.open_block is not None else None,
            "proposals_outstanding": len(self._outstanding),
        }
        if consensus is not None and self._running:
            status["connected"] = sorted(consensus.transport.connected())
            status |= consensus.stats()
        return status

    # The Raft thread.

    def _run(self, consensus: Consensus) -> None:
        fault: str | None = None
        try:
            while not self._stop.is_set():
                while self._requests:
                    self._requests.popleft()(consensus)
                consensus.tick()
        except (StorageError, OSError) as error:
            fault = f"{type(error).__name__}: {error}"
            self._disk_full = is_disk_full(error)
            _log.error("raft node %s stops: %s", self.node_id, fault)
        except Exception as error:
            fault = f"{type(error).__name__}: {error}"
            _log.exception("raft node %s stops because of a bug", self.node_id)
        finally:
            if fault is not None:
                self._fault = fault
            consensus.shut_down()
            if fault is not None:
                self._call_on_loop(self._on_fault, fault)

    def on_change_applied(self, change: StateChange, replayed: bool) -> None:
        """Raft thread: the ledger applied something."""
        self._call_on_loop(self._notify_state_change, change, replayed)

    def on_role_changed(self, leading: bool, term: int) -> None:
        """Raft thread: leadership of this node changed."""
        self._call_on_loop(self._notify_leadership, leading, term)

    def _on_result(self, future: asyncio.Future[ProposalOutcome], result: CommandResult | None, reason: int) -> None:
        self._call_on_loop(_resolve, future, _to_outcome(result, reason))

    def _call_on_loop(self, function: Callable[..., None], *arguments: Any) -> None:
        assert self._loop is not None
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            # The loop is closed: nobody is left to be told.
            self._stop.set()

    def _unapplied_commands(self, consensus: Consensus) -> list[Command]:
        applied, log = int(consensus.stats()["last_applied"]), self._journal
        assert log is not None
        entries = [log[position] for position in range(len(log)) if log[position][1] > applied]
        return [decode_command(entry[0][1:]) for entry in entries if entry[0][:1] == COMMAND_ENTRY_PREFIX]

    # Back on the event loop.

    def _notify_state_change(self, change: StateChange, replayed: bool) -> None:
        for callback in self._change_callbacks:
            callback(change, replayed)

    def _notify_leadership(self, leading: bool, term: int) -> None:
        if not leading:
            self._resolve_outstanding(UnknownOutcome("leadership_lost"))
        for callback in self._leadership_callbacks:
            callback(leading, term)

    def _on_fault(self, fault: str) -> None:
        self._resolve_outstanding(UnknownOutcome("closed"))
        for leadership_callback in self._leadership_callbacks:
            leadership_callback(False, self.term)
        for fault_callback in self._fault_callbacks:
            fault_callback(fault)

    def _resolve_outstanding(self, outcome: ProposalOutcome) -> None:
        for future in list(self._outstanding):
            _resolve(future, outcome)


def _resolve(future: asyncio.Future[Any], outcome: Any) -> None:
    if not future.done():
        future.set_result(outcome)


def _to_outcome(result: CommandResult | None, reason: int) -> ProposalOutcome:
    """The library's callback as one of the three outcomes."""
    if reason == SUCCESS and result is not None:
        return result
    if reason == QUEUE_FULL:
        return Rejected(RejectionReason.QUEUE_FULL, "too many proposals wait")
    if reason in (NOT_LEADER, MISSING_LEADER):
        return Rejected(RejectionReason.NOT_LEADER, "leadership ended before the command entered the log")
    return UnknownOutcome(UNKNOWN_REASONS.get(reason, "leader_changed"))
