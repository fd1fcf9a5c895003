"""Raft consensus: PySyncObj with a custom transport, journal and corrections. No other module imports it.

The library keeps its Raft state in private attributes and has no hooks, so this module, `elections`, `rejoin` and
`restore` access them by their mangled names: `_SyncObj__raftState` is its `self.__raftState`. A method with such a name
overrides the library's. The private names are listed below, and startup fails if the installed version lacks one.

Differences from PySyncObj:

- The log holds MessagePack commands; nothing is pickled, on the wire or on disk.
- A follower rejects proposals instead of forwarding them.
- A follower's log is truncated only at a real conflict (`replication.repair_append`).
- A snapshot chunk commits nothing (the library commits whatever the follower's log holds at those indices).
- While no snapshot chunk is ready, a member gets one heartbeat (the library sends them in a loop, for a whole period).
- A position report from an earlier term is ignored, because it could count entries overwritten since.
- Elections start with a pre-vote, and immediately when the leader's connection breaks (`elections.py`).
- Membership follows the log across overlapping messages, truncations and snapshots (`membership.py`).
- A position report names the head of the member's own group, so that the leader can tell whether it is in sync.
- Non-voters are the library's read-only nodes: a leader replicates to them and does not count them.
- A node with an empty or damaged disk does not vote until it has caught up (`rejoin.py`).

Methods run on the Raft thread unless they are documented as thread-safe.
"""

from __future__ import annotations

import logging
import os
import queue
import random
from collections.abc import Callable, Mapping
from typing import Any, Final
from zlib import crc32

import msgspec
import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.monotonic import monotonic
from pysyncobj.node import Node
from pysyncobj.version import VERSION

from flashblocks.raft.elections import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    PREVOTE_HOLD_S,
    PREVOTE_RETRY_S,
    ConsensusListener,
    ElectionMixin,
)
from flashblocks.raft.journal import SNAPSHOT_FILE, Journal, NewerFormat
from flashblocks.raft.leader_loss import LeaderLoss, LeaderWatch
from flashblocks.raft.link import Poller
from flashblocks.raft.membership import (
    MEMBERSHIP_ENTRY_PREFIX,
    NON_MEMBER_MESSAGE_TYPES,
    MemberChange,
    MemberChangeRejected,
    Membership,
    encode_change,
)
from flashblocks.raft.rejoin import MESSAGES_REQUIRING_STORED_TERM, RejoinMixin
from flashblocks.raft.replication import Message, PreVotes, is_well_formed, repair_append
from flashblocks.raft.restore import RestoreMixin
from flashblocks.raft.settings import RaftSettings, library_options
from flashblocks.raft.snapshots import SnapshotStore
from flashblocks.raft.transport import InterceptedTransport, Peer, Transport
from flashblocks.raft.waker import Waker
from flashblocks.replicated_state.commands import CommandError
from flashblocks.replicated_state.state_machine import CommandResult, StateMachine, decode_command

ROLES: Final = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}

SUCCESS: Final[int] = FAIL_REASON.SUCCESS
QUEUE_FULL: Final[int] = FAIL_REASON.QUEUE_FULL
MISSING_LEADER: Final[int] = FAIL_REASON.MISSING_LEADER
DISCARDED: Final[int] = FAIL_REASON.DISCARDED
NOT_LEADER: Final[int] = FAIL_REASON.NOT_LEADER

COMMAND_ENTRY_PREFIX: Final = b"\x00"
"""First byte of a log entry that holds a state machine command."""

STALL_S: Final = 0.1
"""If the Raft thread was stalled this long, it reads pending messages before considering an election."""

FOLLOWER_WAIT_S: Final = 0.08
"""Maximum poll time of a follower. Messages, proposals and the election deadline end the wait early."""

REPORT_INTERVAL_S: Final = 0.09
"""Interval at which a follower with an unchanged log responds to heartbeats: a third of the leader's timeout."""

CAUGHT_UP_ENTRIES_MAX: Final = 16
"""Committed entries that a member may lack and still count as caught up: about three seconds of flashblocks."""

NEVER: Final = float("inf")

_log = logging.getLogger(__name__)

_REQUIRED_PRIVATE_NAMES: Final = (
    "raftState",
    "raftLeader",
    "raftLog",
    "raftCurrentTerm",
    "raftElectionDeadline",
    "raftLastApplied",
    "raftCommitIndex",
    "raftMatchIndex",
    "transferInProgress",
    "connectedNodes",
    "otherNodes",
    "readonlyNodes",
    "raftNextIndex",
    "noopIDx",
    "lastResponseTime",
    "commandsQueue",
    "pipeNotifier",
    "serializer",
    "forceLogCompaction",
    "needLoadDumpFile",
    "setCurrentTerm",
    "setState",
)
"""PySyncObj's private attributes and methods that `Consensus` uses, without the `_SyncObj__` prefix."""
_OVERRIDDEN_PRIVATE_METHODS: Final = ("doApplyCommand", "loadDumpFile", "sendAppendEntries")
"""PySyncObj's private methods that `Consensus` overrides. If one were renamed, its override would never be called."""

GroupHead = tuple[int, bytes] | None
"""The number and hash of the newest block that a member's op-node has, or None while the op-node does not respond."""

ProposalCallback = Callable[[CommandResult | None, int], None]
"""Called with (result, reason). `reason` is one of PySyncObj's FAIL_REASON codes; SUCCESS comes with a result."""


class UnsupportedLibrary(RuntimeError):
    """The installed PySyncObj lacks the internals or the fixes that this module depends on."""


if tuple(int(part) for part in VERSION.split(".")) < (0, 3, 17):
    raise UnsupportedLibrary(f"PySyncObj {VERSION} does not persist its vote across restarts; install 0.3.17 or later")


def _close_pipe(notifier: Any, poller: Poller) -> None:
    poller.unsubscribe(notifier._PipeNotifier__pipeR)
    os.close(notifier._PipeNotifier__pipeR)
    os.close(notifier._PipeNotifier__pipeW)


class MemberNode(Node):  # type: ignore[misc]
    """A PySyncObj node identified by member name, with its listen address."""

    def __init__(self, name: str, address: str) -> None:
        super().__init__(name)
        self.address = address
        self._hash = crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash  # PySyncObj sends in the order of its sets, which is then the same in every process


def _use_given_journal(journal: object) -> object:
    return journal


library.createJournal = _use_given_journal
"""PySyncObj creates its journal from a file name. Ours is opened beforehand, so that errors surface clearly."""


class Consensus(RejoinMixin, ElectionMixin, RestoreMixin, SyncObj):  # type: ignore[misc]
    """One member's Raft state. Construct it, call `transport.listen()`, call `tick` in a loop, then `shut_down`."""

    _SyncObj__raftCommitIndex: int
    _SyncObj__pipeNotifier: Any
    _SyncObj__readonlyNodes: set[Any]
    group_head: GroupHead = None
    """The head that this member reports to the leader. Any thread may set it."""

    def __init__(
        self,
        settings: RaftSettings,
        journal: Journal,
        listener: ConsensusListener,
        transport_class: type[Transport] = Transport,
    ) -> None:
        self._settings = settings
        self._transport_class = transport_class
        self._journal = journal
        self._listener = listener
        self._init_rejoin_state()
        self.state_machine = StateMachine(settings.genesis_number, settings.genesis_hash, settings.restored_head)
        self._started_at = self._ticked_at = self._deadline = monotonic()
        self.leader_watch = LeaderWatch(settings.node_id)
        self._leader_contact_at = self._appended_at = -1e9
        self._replayed_to = journal[-1][1] if len(journal) else 0
        self._last_report: tuple[tuple[int, int] | None, float] = None, 0.0
        self._leader_commit_index: int | None = None
        """The commit index last announced by the leader.

        PySyncObj's own covers only what this log is proven to match.
        """
        self._pre_votes = PreVotes(len(settings.peers), PREVOTE_HOLD_S)
        self.malformed_messages = 0
        self.membership = Membership(settings.peers, settings.joining_peers)
        self.reported_heads: dict[str, GroupHead] = {}
        """The head that each member last reported to this node as leader. Earlier releases report none."""
        self._member_change_pending = False
        self._skipped_next_indices: dict[Node, int] = {}
        self._nodes = {name: MemberNode(name, address) for name, address in settings.peers.items()}
        snapshot_path = settings.data_dir / SNAPSHOT_FILE
        conf = SyncObjConf(**library_options(settings), fullDumpFile=str(snapshot_path), journalFile=journal)
        conf.onStateChanged = self._on_state_changed
        own = self._nodes[settings.node_id]
        others = [node for node in self._nodes.values() if node is not own]
        super().__init__(own, others, conf, transportClass=self._create_transport)
        self._check_library_internals()
        self._snapshots = SnapshotStore(
            snapshot_path,
            get_state=lambda: self.state_machine.state,
            first_index_to_keep=self._first_index_to_keep,
            overlay=self.membership.overlay,
            backlog_bytes=self.transport.backlog_bytes,
            on_no_chunk=self._skip_member,
            clock=monotonic,
        )
        self._SyncObj__serializer = self._snapshots
        self._SyncObj__needLoadDumpFile = False
        _close_pipe(self._SyncObj__pipeNotifier, self._poller)
        self._SyncObj__pipeNotifier = self._waker = Waker(self._poller)
        self._restore_from_disk()
        self._log_ignored_peers()
        journal.set_callbacks(self._on_entry_added, self._on_log_truncated)
        # A new node knows no leader. A pre-vote is not disruptive, so it need not wait a full election timeout.
        self._SyncObj__raftElectionDeadline = monotonic() + random.uniform(*PREVOTE_RETRY_S)

    def _log_ignored_peers(self) -> None:
        if self.membership.voters != set(self._settings.peers):
            _log.warning(
                "the configured peers %s differ from the voters %s in the Raft log, which stay in effect; to change "
                "them, use `flashblocks scale`, or conductor_addServerAsVoter and conductor_removeServer",
                sorted(self._settings.peers),
                sorted(self.membership.voters),
            )

    def _check_library_internals(self) -> None:
        """Raise UnsupportedLibrary if PySyncObj lacks a private name that this class uses or overrides."""
        missing = [name for name in _REQUIRED_PRIVATE_NAMES if not hasattr(self, f"_SyncObj__{name}")]
        # Look on the base class: on `self`, the overrides themselves would be found.
        missing += [name for name in _OVERRIDDEN_PRIVATE_METHODS if not hasattr(SyncObj, f"_SyncObj__{name}")]
        if missing:
            raise UnsupportedLibrary(
                f"PySyncObj {VERSION} lacks the private names {', '.join(missing)}; install version 0.3.17"
            )

    def _create_transport(self, _library: object, _own: Node, others: set[Node]) -> InterceptedTransport:
        self.transport = self._transport_class(self._settings, self._poller, monotonic)
        self.transport.on_peer_death = self._on_peer_death
        self.transport.create_non_member = lambda name: MemberNode(name, "")
        for node in others:
            self.transport.addNode(node)
        self.addOnTickCallback(self.transport.maintain_links)
        self.addOnTickCallback(self._journal.sync)  # fsync while the new entries are in flight to the followers
        return InterceptedTransport(self.transport, self)

    # Methods called by RaftNode.

    def submit(self, command: bytes, callback: ProposalCallback) -> None:
        """Queue an encoded command.

        Thread-safe; the callback runs on the Raft thread, or at once if the queue is full.
        """
        self._applyCommand(COMMAND_ENTRY_PREFIX + command, callback)

    def wake(self) -> None:
        """Interrupt the wait in `tick`. Thread-safe."""
        self._waker.notify()

    def tick(self) -> None:
        """Run one iteration: elections, commits, sending, and a bounded wait for messages."""
        self._journal.sync()  # the leader counts its own log toward the quorum
        now = monotonic()
        if now - self._ticked_at > STALL_S:
            self._poller.poll(0.0)
            self._discount_own_stall(now - self._ticked_at)
            now = monotonic()
        self._ticked_at = now
        wait = self._settings.tick_period_s
        may_campaign = self._may_start_election(now)
        self._deadline = self._SyncObj__raftElectionDeadline
        leader = self._SyncObj__raftLeader
        self.transport.set_leader(None if leader is None else leader.id)
        if self._SyncObj__raftState != LEADER:
            wait = min(wait if leader is None else FOLLOWER_WAIT_S, max(0.0, self._deadline - now))
        else:
            wait = self._leader_wait_s(now)
        if self._journal.entry_bytes > self._settings.compaction_bytes:
            self._SyncObj__forceLogCompaction = True
        if may_campaign:
            self.doTick(wait)
            return
        # Prevent PySyncObj from starting an election, however long this thread stalls before doTick checks.
        self._SyncObj__raftElectionDeadline = NEVER
        self.doTick(wait)
        if self._SyncObj__raftElectionDeadline == NEVER:
            self._SyncObj__raftElectionDeadline = self._deadline

    def _leader_wait_s(self, now: float) -> float:
        """Return the time until a heartbeat is one tick overdue, or until a follower's response is."""
        settings = self._settings
        is_due = now > self._appended_at + settings.append_entries_period_s  # then this tick sends it
        heartbeat_at = (now if is_due else self._appended_at) + settings.append_entries_period_s
        timeouts = (at + settings.leader_fallback_timeout_s for at in self._SyncObj__lastResponseTime.values())
        return float(min([heartbeat_at + settings.tick_period_s, *(at for at in timeouts if at > now)])) - now

    def _discount_own_stall(self, stalled_s: float) -> None:
        """Exclude this thread's own stall from the followers' response times, if this leader still has a quorum."""
        if self._SyncObj__raftState == LEADER and self._is_quorum_connected():
            last_response_at = self._SyncObj__lastResponseTime
            for node in last_response_at:
                last_response_at[node] += stalled_s

    def shut_down(self) -> None:
        """Close the port, links, files and pipes."""
        self._snapshots.close()
        self.destroy()
        self._waker.close()

    def transfer_leadership(self, target: str, callback: ProposalCallback) -> None:
        """Ask a connected, fully caught-up voter to start an election now. SUCCESS means that the request was sent."""
        node = self._nodes.get(target)
        if node is not None and node in self._SyncObj__connectedNodes:
            self.transferLeadership(node, callback)
        else:
            callback(None, FAIL_REASON.REQUEST_DENIED)

    def announce(self, loss: LeaderLoss | None) -> None:
        """If this node leads, tell every member why it is about to stop or, with None, that it stays after all."""
        if self._SyncObj__raftState != LEADER:
            return
        term = self._SyncObj__raftCurrentTerm
        self.leader_watch.on_notice(term, loss)
        for node in self._SyncObj__otherNodes | self._SyncObj__readonlyNodes:
            self.transport.send(node, {"type": "leader_notice", "term": term, "loss": loss})

    def clock(self) -> float:
        """Return PySyncObj's monotonic time in seconds."""
        return float(monotonic())

    def propose_change(self, change: MemberChange, callback: ProposalCallback) -> None:
        """Propose a change of one member. The callback is called as for `submit`.

        Raises:
            MemberChangeRejected: If the change is not allowed now.
        """
        if self._SyncObj__raftState != LEADER:
            raise MemberChangeRejected("this node is not the leader")
        if self._SyncObj__raftLastApplied < self._SyncObj__noopIDx:
            raise MemberChangeRejected("this leader has committed nothing in its term yet: try again")
        own = self._settings.node_id
        commit_index = self._SyncObj__raftCommitIndex
        self.membership.validate_change(change, own, self.caught_up_members(), commit_index)
        if self._member_change_pending:
            raise MemberChangeRejected("another membership change is pending: try again")
        self._member_change_pending = True

        def on_result(result: CommandResult | None, reason: int) -> None:
            self._member_change_pending = False
            callback(result, reason)

        self._applyCommand(encode_change(change), on_result)

    def set_configured_addresses(self, addresses: Mapping[str, str]) -> None:
        """Move the members to these addresses, except those that an operator added at another address."""
        if self.membership.set_configured(addresses):
            self._apply_membership()

    def role(self) -> int:
        """Return FOLLOWER, CANDIDATE or LEADER. Thread-safe."""
        return int(self._SyncObj__raftState)

    def leader_name(self) -> str | None:
        """Return the name of the leader if it is this node or is connected, otherwise None. Thread-safe."""
        leader = self._SyncObj__raftLeader
        if leader is None or (leader.id != self._settings.node_id and leader not in self._SyncObj__connectedNodes):
            return None
        return str(leader.id)

    def is_caught_up(self) -> bool:
        """Return whether the leader is known and all entries known to be committed are applied. Thread-safe."""
        applied = self._SyncObj__raftLastApplied
        if self.role() == LEADER:
            first_own = self._SyncObj__noopIDx
            return first_own is not None and bool(applied >= max(first_own, self._SyncObj__raftCommitIndex))
        committed = self._leader_commit_index
        return self.leader_name() is not None and committed is not None and bool(applied >= committed)

    def match_indices(self) -> dict[str, int] | None:
        """Return the highest index known to be replicated on each member, or None if not leader. Thread-safe."""
        if self.role() != LEADER:
            return None
        matches = {node.id: index for node, index in self._SyncObj__raftMatchIndex.copy().items()}
        return matches | {self._settings.node_id: self._journal.last_index}

    def caught_up_members(self) -> set[str]:
        """Return the connected members whose logs keep up with this leader's; none if not leader. Thread-safe."""
        needed = max(1, self._SyncObj__raftCommitIndex - CAUGHT_UP_ENTRIES_MAX)
        matches = self.match_indices() or {}
        return {name for name in self.transport.connected() if matches.get(name, 0) >= needed}

    def stats(self) -> dict[str, Any]:
        """Return counters and log positions for the status. Thread-safe."""
        return {
            "term": self._SyncObj__raftCurrentTerm,
            "commit_index": self._SyncObj__raftCommitIndex,
            "last_applied": self._SyncObj__raftLastApplied,
            "last_index": self._journal.last_index,
            "log_entries": len(self._journal),
            "log_bytes": self._journal.entry_bytes,
            "rejoining": self.rejoining,
            "members_stored": self.membership.is_stored,
            "rejected_connections": self.transport.rejected_connections,
            "malformed_messages": self.malformed_messages,
            "snapshot_failure": self._snapshots.failure,
        }

    # Overrides of PySyncObj methods.

    def _SyncObj__doApplyCommand(self, entry: bytes) -> CommandResult | None:
        if entry[:1] != COMMAND_ENTRY_PREFIX:
            if entry[:1] == MEMBERSHIP_ENTRY_PREFIX:
                self._assign_suffrage()
            return None
        try:
            command = decode_command(entry[1:])
        except CommandError as error:
            raise NewerFormat(f"a committed command is unknown to this release ({error})") from error
        result, changes = self.state_machine.apply(command)
        replayed = self._SyncObj__raftLastApplied + 1 <= self._replayed_to
        for change in changes:
            self._listener.on_change_applied(change, replayed)
        return result

    def _SyncObj__sendAppendEntries(self) -> None:
        super()._SyncObj__sendAppendEntries()
        self._SyncObj__raftNextIndex.update(self._skipped_next_indices)
        self._skipped_next_indices.clear()

    def _skip_member(self, node: Node) -> None:
        """End PySyncObj's loop over what a member lacks, by showing it an up-to-date member for this round."""
        self._skipped_next_indices[node] = self._SyncObj__raftNextIndex[node]
        self._SyncObj__raftNextIndex[node] = self._journal.last_index + 1

    def _checkCommandsToApply(self) -> None:
        if self._SyncObj__raftState == LEADER:
            if not self.membership.is_stored:
                entry = self.membership.initial_members_entry()
                self._journal.add(entry, self._journal.last_index + 1, self._SyncObj__raftCurrentTerm)
            super()._checkCommandsToApply()
            if not self._SyncObj__otherNodes and self._journal.last_index > self._SyncObj__raftCommitIndex:
                self.wake()  # a single voter commits in the next tick, and no response would start that
            return
        while True:
            try:
                _, callback = self._SyncObj__commandsQueue.get_nowait()
            except queue.Empty:
                return
            callback(None, NOT_LEADER)

    # Membership.

    def _on_entry_added(self, command: bytes, index: int) -> None:
        if command[:1] == MEMBERSHIP_ENTRY_PREFIX:
            self._member_change_pending = False
        if self.membership.on_entry(command, index):
            self._apply_membership()

    def _on_log_truncated(self, index: int) -> None:
        self._replayed_to = min(self._replayed_to, index - 1)
        if self.membership.on_truncate(index):
            self._apply_membership()

    def _apply_membership(self) -> None:
        """Update the links and the quorum size to match the current membership."""
        addresses = self.membership.addresses
        own = self._settings.node_id
        for name, node in list(self._nodes.items()):
            if addresses.get(name) != node.address and name != own:
                del self._nodes[name]
                self._SyncObj__connectedNodes.discard(node)
                self._SyncObj__raftNextIndex.pop(node, None)
                self._SyncObj__raftMatchIndex.pop(node, None)
                self.transport.dropNode(node)
        for name, address in addresses.items():
            if name not in self._nodes:
                self._nodes[name] = MemberNode(name, address)
                self.transport.addNode(self._nodes[name])
        self._assign_suffrage()
        self.transport.set_membership(sorted(addresses), self.membership.version)
        voters = sorted(self.membership.voters)
        _log.warning("members are now %s, voters %s (version %d)", dict(addresses), voters, self.membership.version)

    def _assign_suffrage(self) -> None:
        """Divide the members into PySyncObj's voters and its read-only nodes, which only receive the log.

        A non-voter receives nothing until its own change is committed. A demoted member with the longest log would
        otherwise neither campaign nor vote for the members that still count it, and no leader could be elected.
        """
        others = {node for name, node in self._nodes.items() if name != self._settings.node_id}
        voters = {node for node in others if node.id in self.membership.voters}
        pending = self.membership.uncommitted_change(self._SyncObj__raftCommitIndex)
        non_voters = {node for node in others - voters if pending is None or node.id != pending.node}
        for node in voters | non_voters:
            is_known = node in self._SyncObj__otherNodes or node in self._SyncObj__readonlyNodes
            if not is_known or node not in self._SyncObj__raftNextIndex:
                self._SyncObj__raftNextIndex[node] = self._journal.last_index + 1
                self._SyncObj__raftMatchIndex[node] = 0
                self._SyncObj__lastResponseTime[node] = monotonic()
        self._SyncObj__otherNodes = voters
        self._SyncObj__readonlyNodes = non_voters
        self._pre_votes.members = len(self.membership.voters)

    # Messages.

    def intercept_outgoing(self, message: Message) -> Message | None:
        """Sync the journal before a message is sent, and add the term and the group's head to position reports.

        A leader's entries acknowledge nothing, so they are sent while its own disk is still writing them (see `tick`).
        Return None to suppress a report that the leader has just received.
        """
        if message["type"] == "next_node_idx" and self._is_duplicate_report(message):
            return None
        if message["type"] == "append_entries":
            self._appended_at = monotonic()
        else:
            self._journal.sync()
        if message["type"] == "next_node_idx":
            return {**message, "term": self._SyncObj__raftCurrentTerm, "head": self.group_head}
        return message

    def _is_duplicate_report(self, message: Message) -> bool:
        plain = message["success"] and not message["reset"]
        position = (self._SyncObj__raftCurrentTerm, message["next_node_idx"]) if plain else None
        now, (before, reported_at) = monotonic(), self._last_report
        if position is not None and position == before and now - reported_at < REPORT_INTERVAL_S:
            return True
        self._last_report = position, now
        return False

    def intercept_incoming(self, deliver: Callable[[Peer, Message], None], node: Peer, message: Message) -> None:
        """Validate and route a message from an authenticated member before PySyncObj sees it."""
        term = self._SyncObj__raftCurrentTerm
        if not is_well_formed(message, term):
            self.malformed_messages += 1
            return
        kind = message["type"]
        if node.id not in self._nodes and kind not in NON_MEMBER_MESSAGE_TYPES:
            return
        if kind in MESSAGES_REQUIRING_STORED_TERM and not self._journal.has_stored_vote:
            return
        if kind == "append_entries":
            self._on_append(deliver, node, message)
        elif kind == "next_node_idx":
            if message["term"] == term and node in self._SyncObj__raftMatchIndex:
                if "head" in message:
                    self.reported_heads[node.id] = message["head"] and tuple(message["head"])
                deliver(node, message)
        elif kind == "leader_notice":
            self._on_leader_notice(message)
        elif kind == "pre_vote":
            self._on_pre_vote(node, message)
        elif kind == "pre_vote_granted":
            self._on_pre_vote_granted(node, message)
        elif kind == "higher_term":
            if message["term"] > term:
                self._step_down(message["term"])
        elif kind == "ask_memory":
            self._send_log_status(node)
        elif kind == "memory":
            self._on_log_status(node, message)
        elif not self.rejoining:
            deliver(node, message)

    def _on_leader_notice(self, message: Message) -> None:
        try:
            self.leader_watch.on_notice(message["term"], msgspec.convert(message.get("loss"), LeaderLoss | None))
        except msgspec.ValidationError:
            self.malformed_messages += 1

    def _on_append(self, deliver: Callable[[Peer, Message], None], node: Peer, message: Message) -> None:
        if message["term"] < self._SyncObj__raftCurrentTerm:
            self.transport.send(node, {"type": "higher_term", "term": self._SyncObj__raftCurrentTerm})
            return
        self._leader_contact_at = monotonic()
        self.leader_watch.on_leader_contact(node.id, message["term"])
        self._pre_votes.abandon()
        self._leader_commit_index = message["commit_index"]
        repair = repair_append(message, self._journal)
        self._journal.keep_suffix = repair.keep_suffix
        try:
            deliver(node, repair.message)
        finally:
            self._journal.keep_suffix = False
        new = repair.message.get("entries")
        if new and new[0][1] <= message["commit_index"]:
            self._replayed_to = max(self._replayed_to, min(new[-1][1], message["commit_index"]))
        if message.get("serialized") is not None:
            self._acknowledge_snapshot_chunk(node)
        if self.rejoining:
            self._finish_rejoin_if_caught_up(message)

    def _acknowledge_snapshot_chunk(self, node: Peer) -> None:
        """Acknowledge a snapshot chunk. PySyncObj acknowledges only the last one, so the leader would step down."""
        next_index = self._journal[-1][1] + 1
        report = {"type": "next_node_idx", "next_node_idx": next_index, "reset": False, "success": False}
        if (outgoing := self.intercept_outgoing(report)) is not None:
            self.transport.send(node, outgoing)

    def intercept_connected(self, deliver: Callable[[Peer], None], node: Peer) -> None:
        """Reset a reconnected member's match index, because it may have lost the end of its log."""
        self._last_report = None, 0.0
        self.reported_heads.pop(node.id, None)
        if node.id not in self._nodes:
            return
        if self._SyncObj__raftState == LEADER:
            self._SyncObj__raftMatchIndex[node] = 0
        deliver(node)
        if self.rejoining:
            self.transport.send(node, {"type": "ask_memory"})
