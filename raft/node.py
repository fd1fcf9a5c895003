"""The asyncio interface of a Raft member: propose commands, receive callbacks and transfer leadership.

Consensus runs in its own thread; the public API must be used from the event loop that called `start`. A proposal has
three distinct outcomes: `Accepted`, `Rejected` (it never takes effect) and `UnknownOutcome` (it may take effect, now or
later).
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.raft import syncobj
from flashblocks.raft.clocks import ClockTimes
from flashblocks.raft.consensus import COMMAND_ENTRY_PREFIX, Consensus, GroupHead
from flashblocks.raft.journal import Journal, StorageError, is_disk_full
from flashblocks.raft.leader_loss import DISK_FULL, LeaderLoss, LeaderLossCallback
from flashblocks.raft.membership import MemberChange, MemberChangeRejected, Membership
from flashblocks.raft.probe import identify_member
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import Transport
from flashblocks.raft.uplink import Uplink, UplinkStatus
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
from flashblocks.wire.chain_identity import claim_directory

TRANSFER_RETRY_S: Final = 0.002
"""Interval at which a transfer checks whether its target has caught up and whether leadership has moved."""
TRANSFER_RESEND_S: Final = 0.1
TRANSFER_ROUND_TRIPS: Final = 3
"""What a transfer takes besides its timeout: the last commit, the request, the vote and the first heartbeat."""
TRANSFER_WRITES: Final = 5
"""The journal writes that it awaits: one in progress, two pending proposals, the vote and the successor's entry."""
LARGE_ENTRY_S: Final = 1.0
LARGE_ENTRY_TIMEOUT_FACTOR: Final = 10
"""A successor would have to send a large entry again, so a slow link gets this many times its sending time."""
UNKNOWN_REASONS: Final = {syncobj.DISCARDED: "discarded"}

_log = logging.getLogger(__name__)


class LeadershipTransferred(msgspec.Struct, frozen=True):
    """A successful leadership transfer: `leader` now leads in `term`."""

    leader: str
    term: int


class Member(msgspec.Struct, frozen=True):
    """A member as seen by this node. Only the leader knows the fields from `match_index` on."""

    id: str
    address: str
    voter: bool
    connected: bool
    match_index: int | None
    lag_entries: int | None
    caught_up: bool = True
    """Whether the member is connected and keeps up with the leader's log."""
    reports_head: bool = False
    """Whether `group_head` is known. A follower reports it with each response to the leader."""
    group_head: GroupHead = None


StateChangeCallback = Callable[[StateChange, bool], None]
"""Called with (change, replayed).

`replayed` is True if the change was committed before it reached this process (journal replay at startup, catching up, a
snapshot), and False if it was committed live.
"""


class RaftCallbacks(msgspec.Struct, frozen=True):
    """What a node calls on the event loop, in the order in which things happened."""

    on_state_change: StateChangeCallback = lambda change, replayed: None
    on_leadership: Callable[[bool, int], None] = lambda leading, term: None
    """Called with (leading, term) whenever this node gains or loses leadership."""
    on_leader_loss: LeaderLossCallback = lambda term, loss: None
    """Called with how each leader ends."""
    on_fault: Callable[[str], None] = lambda reason: None
    """Called once with why the node stopped (full disk, damaged journal, a bug). The owner restarts it or exits."""


class RaftNode:
    """A Raft member. It runs from `await start()`; `await close()` releases all resources."""

    def __init__(
        self,
        settings: RaftSettings,
        callbacks: RaftCallbacks | None = None,
        transport_class: type[Transport] = Transport,
    ) -> None:
        self._settings = settings
        self._callbacks = callbacks or RaftCallbacks()
        self._transport_class = transport_class
        self._genesis = StateMachine(settings.genesis_number, settings.genesis_hash, settings.restored_head).state
        self._loop: asyncio.AbstractEventLoop | None = None
        self._consensus: Consensus | None = None
        self._journal: Journal | None = None
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._requests: deque[Callable[[Consensus], None]] = deque()
        self._outstanding: dict[asyncio.Future[ProposalOutcome], None] = {}  # in the order of the proposals
        self._transferring = False
        self._low_priority = False
        self._fault: str | None = None
        self._disk_full = False

    async def start(self) -> None:
        """Open the journal and snapshot, bind the port and start the Raft thread, without waiting for peers.

        Raises:
            JournalDamaged: If stored data is corrupt. Call `journal.quarantine_journal` and start again.
            JournalFull: If the disk is full.
            OtherChainData: If the directory belongs to another chain.
            OSError: If the port is in use or another process has locked the directory.
        """
        if self._thread is not None:
            raise RuntimeError("the node is already started")
        self._loop = asyncio.get_running_loop()
        self._stop.clear()
        self._fault = None
        self._disk_full = False
        self._journal = await asyncio.to_thread(self._open_journal)
        try:
            self._consensus = Consensus(self._settings, self._journal, self, self._transport_class)
            self._consensus.elections.low_priority = self._low_priority
            try:
                self._consensus.transport.listen()
            except BaseException:
                self._consensus.shut_down()
                raise
        except BaseException:
            self._journal._destroy()
            self._journal = self._consensus = None
            raise
        self._thread = self._start_thread(self._consensus)
        self._consensus.stalls.start()

    def _start_thread(self, consensus: Consensus) -> threading.Thread:
        def run() -> None:
            while self._run_once(consensus):
                pass

        thread = threading.Thread(target=run, name=f"raft-{self._settings.node_id}", daemon=True)
        thread.start()
        return thread

    def _open_journal(self) -> Journal:
        settings = self._settings
        claim_directory(settings.data_dir, settings.log_identity)
        return Journal(settings.data_dir, settings.segment_bytes, settings.free_space_bytes_min)

    async def close(self) -> None:
        """Stop the node and release its thread and port; idempotent. Pending proposals get an unknown outcome."""
        thread = self._thread
        self._thread = None
        if thread is None:
            return
        assert self._consensus is not None
        self._consensus.stalls.stop()
        self._stop.set()  # noticed within a tick; waking the thread could write to a descriptor that it just closed
        await asyncio.to_thread(thread.join)
        self._resolve_outstanding(UnknownOutcome("closed"))

    def set_low_priority(self, low_priority: bool) -> None:
        """Set whether this node delays its candidacy in elections so that other members win."""
        self._low_priority = low_priority
        if self._consensus is not None:
            self._consensus.elections.low_priority = low_priority

    def keep_alive(self, timeout_s: float, last_resorts: Collection[str]) -> None:
        """Make this member give way, unless this is called again within `timeout_s`. It asks `last_resorts` last."""
        if self._consensus is not None:
            self._consensus.loop_watch.keep_alive(timeout_s, last_resorts)

    def set_group_head(self, head: GroupHead) -> None:
        """Set the head that this member reports to the leader."""
        if self._consensus is not None:
            self._consensus.group_head = head

    async def identify(self, address: str) -> str:
        """Return the name of the Raft node of this cluster that listens at *address*; see `identify_member`."""
        return await identify_member(self._settings, address)

    def set_peers(self, peers: dict[str, str], joining_peers: dict[str, str]) -> None:
        """Replace the configured peers. Only `change_member` changes who is a member of a running node's cluster."""
        self._settings = msgspec.structs.replace(self._settings, peers=peers, joining_peers=joining_peers)
        if self._consensus is not None and self._running:
            self._requests.append(lambda consensus: consensus.set_configured_addresses({**joining_peers, **peers}))

    async def propose(self, command: Command, timeout_s: float) -> ProposalOutcome:
        """Propose a command and wait until it is committed and applied, then return the state machine's result.

        A follower rejects the command with `not_leader`; commands are never forwarded.
        """
        consensus = self._consensus
        if consensus is None or not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        if self._transferring:
            return Rejected(RejectionReason.TRANSFERRING, "a leadership transfer is in progress")
        encoded = encode_command(command)
        if len(encoded) > ENTRY_SIZE_BYTES_MAX:
            return Rejected(
                RejectionReason.TOO_LARGE, f"command has {len(encoded)} bytes, limit is {ENTRY_SIZE_BYTES_MAX}"
            )
        future: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()
        self._outstanding[future] = None
        consensus.submit(encoded, partial(self._on_result, future))
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return UnknownOutcome("timeout")
        finally:
            del self._outstanding[future]

    @property
    def replicated_state(self) -> ReplicatedState:
        """The state applied on this node so far (immutable). Callbacks may lag behind it but never run ahead."""
        return self._consensus.state_machine.state if self._consensus is not None else self._genesis

    async def state_and_unapplied_commands(self) -> tuple[ReplicatedState, list[Command]]:
        """Return the applied state and the later commands in this node's log, which may or may not be committed."""
        consensus = self._consensus
        if consensus is None or not self._running:
            return self.replicated_state, []
        future: asyncio.Future[tuple[ReplicatedState, list[Command]]] = asyncio.get_running_loop().create_future()

        def read_log(consensus: Consensus) -> None:
            self._call_on_loop(_resolve, future, (consensus.state_machine.state, self._unapplied_commands(consensus)))

        self._requests.append(read_log)
        consensus.wake()
        return await future

    @property
    def node_id(self) -> str:
        """This node's member name."""
        return self._settings.node_id

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself leader. Two nodes may do so briefly; only a claimed epoch is proof."""
        return self._running and self._consensus is not None and self._consensus.role() == syncobj.LEADER

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer that this node began has yet to succeed or time out."""
        return self._transferring

    @property
    def had_applied_log(self) -> bool:
        """Whether this node had applied every entry of its log when it was last elected."""
        return self._consensus is not None and self._consensus.had_applied_log

    def leader(self) -> str | None:
        """Return the name of the leader as known to this node, or None."""
        return self._consensus.elections.leader_name() if self._running and self._consensus is not None else None

    @property
    def term(self) -> int:
        """The current Raft term. Terms only increase, so a new leader may use its term as its epoch."""
        return int(self._consensus.stats()["term"]) if self._consensus is not None else 0

    @property
    def caught_up(self) -> bool:
        """Whether this node is connected to the leader and has applied everything that the leader has committed."""
        return self._running and self._consensus is not None and self._consensus.is_caught_up()

    @property
    def fault(self) -> str | None:
        """The reason why the node stopped, or None while it is running."""
        return self._fault

    @property
    def disk_full(self) -> bool:
        """Whether the node stopped because the disk is full, in which case it can be closed and started again."""
        return self._disk_full

    @property
    def disk_slow(self) -> bool:
        """Whether this node's disk is slow enough to delay every flashblock that it commits as leader."""
        return self._running and self._journal is not None and self._journal.is_slow(self.stall_s)

    @property
    def uplink(self) -> UplinkStatus:
        """What this node knows of its link while it leads."""
        return UplinkStatus() if self._consensus is None or not self.is_leader else self._consensus.uplink.status

    def reset_uplink(self) -> None:
        """Measure the link only by the entries from now on. The change is visible at once."""
        if self._consensus is not None:
            self._consensus.uplink = Uplink()

    @property
    def stall_s(self) -> float:
        """How long this process has recently had to wait for a CPU; 0 on a host that keeps up."""
        return 0.0 if self._consensus is None else self._consensus.stalls.stall_s

    @property
    def shared_stall_s(self) -> float:
        """As much of that stall as the other voters have too."""
        return 0.0 if self._consensus is None else self._consensus.stalls.shared_stall_s

    @property
    def onset_stall_s(self) -> float:
        """A stall that continues, and is too new for the other voters to have reported theirs."""
        return 0.0 if self._consensus is None else self._consensus.stalls.onset_stall_s

    @property
    def is_starved_alone(self) -> bool:
        """Whether this node lacks CPU time, while other voters do not."""
        return self._consensus is not None and self._consensus.stalls.is_starved_alone

    def clock_offsets(self) -> ClockTimes | None:
        """Return how far this member's clocks are ahead of the quorum's time, or None until that is known."""
        consensus = self._consensus
        return None if consensus is None else consensus.clocks.offsets(self.node_id, consensus.membership.voters)

    def clock_disagreement_s(self) -> float:
        """Return the difference between the voters' clocks that no majority decides."""
        consensus = self._consensus
        return 0.0 if consensus is None else consensus.clocks.disagreement_s(self.node_id, consensus.membership.voters)

    def clock_spread_s(self) -> float:
        """Return the largest difference between two voters' wall clocks."""
        return 0.0 if self._consensus is None else self._consensus.clocks.spread_s(self._membership.voters)

    def latency_s(self, member: str) -> float:
        """Return how long a message from `member` takes to arrive; 0 for this member, and until that is measured."""
        return 0.0 if self._consensus is None else self._consensus.round_trips.shortest_s.get(member, 0.0) / 2

    @property
    def _running(self) -> bool:
        return self._thread is not None and self._fault is None

    def announce(self, loss: LeaderLoss | None) -> None:
        """Tell every member why this leader is about to transfer leadership or, with None, that the transfer failed."""
        if self._consensus is not None and self.is_leader:
            self._requests.append(lambda consensus: consensus.announce(loss))
            self._consensus.wake()

    async def transfer_leadership(
        self, target: str | None, timeout_s: float, *, may_step_down: bool = False
    ) -> LeadershipTransferred | Rejected | UnknownOutcome:
        """Transfer leadership to `target` (None: the most caught-up connected voter) and wait until it has moved.

        Pending proposals finish first. New ones are rejected with `transferring`, so that the target can catch up.
        With `may_step_down`, a leader whose link is too slow for that lets the others elect any successor.

        Returns:
            `LeadershipTransferred` on success. `Rejected` (not_leader, unknown_target, not_caught_up) if leadership has
                not moved. `UnknownOutcome` after a timeout; check `leader()` then.
        """
        if not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        if target is not None and (target == self.node_id or target not in self._membership.voters):
            return Rejected(RejectionReason.UNKNOWN_TARGET, f"{target!r} is not another voter")
        if self._transferring:
            return Rejected(RejectionReason.TRANSFERRING, "a leadership transfer is already in progress")
        self._transferring = True
        try:
            assert self._consensus is not None and self._journal is not None
            if may_step_down:
                await self._finish_sending(self._consensus)
            network_s = TRANSFER_ROUND_TRIPS * self._consensus.round_trip_s
            return await self._transfer(target, timeout_s + network_s + TRANSFER_WRITES * self._journal.write_time_s)
        finally:
            self._transferring = False

    async def _finish_sending(self, consensus: Consensus) -> None:
        """Wait until the link is idle. If it is slow, step down instead, but first finish a large entry in flight."""
        loop = asyncio.get_running_loop()
        first = self.uplink
        deadline = loop.time() + (
            LARGE_ENTRY_TIMEOUT_FACTOR * first.sending_s if first.sending_s > LARGE_ENTRY_S else 0.0
        )
        while (uplink := self.uplink).is_sending:
            if uplink.is_slow and (uplink.first_index != first.first_index or loop.time() >= deadline):
                self._requests.append(Consensus.step_down)
                consensus.wake()
            await asyncio.sleep(self._settings.tick_period_s)

    async def _transfer(
        self, target: str | None, timeout_s: float
    ) -> LeadershipTransferred | Rejected | UnknownOutcome:
        requested_at: float | None = None
        try:
            async with asyncio.timeout(timeout_s):
                if self._outstanding:
                    await asyncio.wait(self._outstanding)
                while (leader := self.leader()) is None or leader == self.node_id:
                    now = asyncio.get_running_loop().time()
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
                f"transfer target ({target or 'any member'}) is not connected or has not caught up",
            )
        return LeadershipTransferred(leader, self.term)

    def _best_successor(self) -> str | None:
        candidates = [each for each in self.members() if each.voter and each.connected and each.id != self.node_id]
        return max(candidates, key=lambda member: (member.match_index or 0, member.id)).id if candidates else None

    async def _request_takeover(self, target: str) -> bool:
        """Ask the target to start an election if its log has caught up; return whether the request was sent."""
        assert self._consensus is not None
        loop = asyncio.get_running_loop()
        sent = loop.create_future()

        def on_result(_: CommandResult | None, reason: int) -> None:
            loop.call_soon_threadsafe(_resolve, sent, reason == syncobj.SUCCESS)

        self._requests.append(lambda consensus: consensus.transfer_leadership(target, on_result))
        self._consensus.wake()
        return bool(await sent)

    def members(self) -> list[Member]:
        """Return all members, sorted by name."""
        consensus = self._consensus
        membership = self._membership
        addresses = sorted(membership.addresses.items())
        if consensus is None or not self._running:
            return [Member(name, address, name in membership.voters, False, None, None) for name, address in addresses]
        matches = consensus.match_indices()
        connected = consensus.transport.connected() | {self.node_id}
        caught_up = consensus.caught_up_members() | {self.node_id}
        heads = consensus.reported_heads.copy()
        members = []
        for name, address in addresses:
            match = lag = None
            if matches is not None:
                match = matches.get(name, 0)
                lag = max(0, matches[self.node_id] - match)
            progress = (match, lag, name in caught_up, name in heads, heads.get(name))
            members.append(Member(name, address, name in membership.voters, name in connected, *progress))
        return members

    @property
    def _membership(self) -> Membership:
        return self._consensus.membership if self._consensus is not None else Membership(self._settings.peers)

    @property
    def membership_version(self) -> int:
        """The membership version: 1 for the configured members, increased by each change in this node's log."""
        return self._membership.version

    async def change_member(self, change: MemberChange, timeout_s: float) -> Rejected | UnknownOutcome | None:
        """Add, promote, demote or remove a member and return None once the change is committed.

        A new member is added as a non-voter, and can be promoted once it has caught up. The change is rejected on a
        follower (not_leader) and while an earlier change is pending (membership). A removed member is not notified: it
        keeps running as an ignored follower and should be stopped.
        """
        if self._consensus is None or not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}")
        committed: asyncio.Future[Rejected | UnknownOutcome | None] = asyncio.get_running_loop().create_future()

        def on_result(_: CommandResult | None, reason: int) -> None:
            self._call_on_loop(_resolve, committed, None if reason == syncobj.SUCCESS else _to_outcome(None, reason))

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

    def status(self) -> dict[str, Any]:
        """Return a JSON-serializable status: role, leader, term, log positions and size, connected peers and fault."""
        consensus = self._consensus
        state = self.replicated_state
        status: dict[str, Any] = {
            "node": self.node_id,
            "role": syncobj.ROLES[consensus.role()] if consensus is not None and self._running else "stopped",
            "leader": self.leader(),
            "voter": self.node_id in self._membership.voters,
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
            status |= consensus.stats() | consensus.transport.status()
        return status

    # Methods that run on the Raft thread.

    def _run_once(self, consensus: Consensus) -> bool:
        """Serve the requests and run one tick. Return False instead once the node has stopped."""
        fault: str | None = None
        try:
            if not self._stop.is_set():
                while self._requests:
                    self._requests.popleft()(consensus)
                consensus.tick()
                return True
        except (StorageError, OSError) as error:
            fault = f"{type(error).__name__}: {error}"
            self._disk_full = is_disk_full(error)
            if self._disk_full:
                consensus.announce(DISK_FULL)
            _log.error("raft node %s stopped: %s", self.node_id, fault)
        except Exception as error:
            fault = f"{type(error).__name__}: {error}"
            _log.exception("raft node %s stopped because of a bug", self.node_id)
        self._fault = fault
        consensus.shut_down()
        if fault is not None:
            self._call_on_loop(self._on_fault, fault)
        return False

    def on_change_applied(self, change: StateChange, replayed: bool) -> None:
        """Forward a state change from the Raft thread to the event loop."""
        self._call_on_loop(self._callbacks.on_state_change, change, replayed)

    def on_role_changed(self, leading: bool, term: int) -> None:
        """Forward a leadership change from the Raft thread to the event loop."""
        self._call_on_loop(self._notify_leadership, leading, term)

    def on_leader_lost(self, term: int, loss: LeaderLoss | None) -> None:
        """Forward a leader's loss from the Raft thread to the event loop."""
        self._call_on_loop(self._callbacks.on_leader_loss, term, loss)

    def _on_result(self, future: asyncio.Future[ProposalOutcome], result: CommandResult | None, reason: int) -> None:
        self._call_on_loop(_resolve, future, _to_outcome(result, reason))

    def _call_on_loop(self, function: Callable[..., None], *arguments: Any) -> None:
        assert self._loop is not None
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            # The event loop is closed, so no callback can be delivered any more.
            self._stop.set()

    def _unapplied_commands(self, consensus: Consensus) -> list[Command]:
        applied = int(consensus.stats()["last_applied"])
        log = self._journal
        assert log is not None
        entries = [log[position] for position in range(len(log)) if log[position][1] > applied]
        return [decode_command(entry[0][1:]) for entry in entries if entry[0][:1] == COMMAND_ENTRY_PREFIX]

    # Methods that run on the event loop.

    def _notify_leadership(self, leading: bool, term: int) -> None:
        if not leading:
            self._resolve_outstanding(UnknownOutcome("leadership_lost"))
        self._callbacks.on_leadership(leading, term)

    def _on_fault(self, fault: str) -> None:
        self._resolve_outstanding(UnknownOutcome("closed"))
        self._callbacks.on_leadership(False, self.term)
        self._callbacks.on_fault(fault)

    def _resolve_outstanding(self, outcome: ProposalOutcome) -> None:
        for future in list(self._outstanding):
            _resolve(future, outcome)


def _resolve(future: asyncio.Future[Any], outcome: Any) -> None:
    if not future.done():
        future.set_result(outcome)


def _to_outcome(result: CommandResult | None, reason: int) -> ProposalOutcome:
    """Convert the arguments of PySyncObj's callback to a proposal outcome."""
    if reason == syncobj.SUCCESS and result is not None:
        return result
    if reason == syncobj.QUEUE_FULL:
        return Rejected(RejectionReason.QUEUE_FULL, "too many pending proposals")
    if reason in (syncobj.NOT_LEADER, syncobj.MISSING_LEADER):
        return Rejected(RejectionReason.NOT_LEADER, "leadership ended before the command entered the log")
    return UnknownOutcome(UNKNOWN_REASONS.get(reason, "leader_changed"))
