"""The adapter for PySyncObj: the only module that imports the library or uses its private names.

PySyncObj keeps its Raft state in private attributes and has no hooks. `Library` gives those attributes typed names, and
calls `Hooks` from the private methods that it overrides. Startup fails if the installed version lacks one of them.
`consensus.py` lists the rules that are built on this.
"""

import os
import queue
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol
from zlib import crc32

import pysyncobj.syncobj as pysyncobj_module
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.monotonic import monotonic
from pysyncobj.node import Node
from pysyncobj.version import VERSION

from flashblocks.raft.journal import SNAPSHOT_FILE, Journal
from flashblocks.raft.link import Poller
from flashblocks.raft.settings import RaftSettings, library_options
from flashblocks.raft.snapshots import SnapshotStore
from flashblocks.raft.transport import InterceptedTransport, Interceptor, Peer, Transport
from flashblocks.raft.waker import Waker
from flashblocks.replicated_state.state_machine import CommandResult

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
ROLES: Final = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}

SUCCESS: Final[int] = FAIL_REASON.SUCCESS
QUEUE_FULL: Final[int] = FAIL_REASON.QUEUE_FULL
MISSING_LEADER: Final[int] = FAIL_REASON.MISSING_LEADER
DISCARDED: Final[int] = FAIL_REASON.DISCARDED
NOT_LEADER: Final[int] = FAIL_REASON.NOT_LEADER
REQUEST_DENIED: Final[int] = FAIL_REASON.REQUEST_DENIED

ProposalCallback = Callable[[CommandResult | None, int], None]
"""Called with (result, reason). `reason` is one of the codes above; SUCCESS comes with a result."""

_PREFIX: Final = "_SyncObj__"
"""What Python puts in front of the name in SyncObj's `self.__name`."""
_OTHER_PRIVATE_NAMES: Final = (
    *("raftLog", "commandsQueue", "pipeNotifier", "serializer", "needLoadDumpFile", "setCurrentTerm", "setState"),
    *("doApplyCommand", "loadDumpFile", "sendAppendEntries"),
)
"""The private names that this module uses besides the attributes of `Library`. It overrides the last three."""


class UnsupportedLibrary(RuntimeError):
    """The installed PySyncObj lacks the internals or the fixes that this module depends on."""


if tuple(int(part) for part in VERSION.split(".")) < (0, 3, 17):
    raise UnsupportedLibrary(f"PySyncObj {VERSION} does not persist its vote across restarts; install 0.3.17 or later")

# PySyncObj creates its journal from a file name. Ours is opened beforehand, so that errors surface clearly.
pysyncobj_module.createJournal = lambda journal: journal


def clock() -> float:
    """Return PySyncObj's monotonic time in seconds."""
    return float(monotonic())


class MemberNode(Node):  # type: ignore[misc]
    """A PySyncObj node identified by member name, with its listen address."""

    def __init__(self, name: str, address: str) -> None:
        super().__init__(name)
        self.address = address
        self._hash = crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash  # PySyncObj sends in the order of its sets, which is then the same in every process


class Hooks(Interceptor, Protocol):
    """What the library calls on the Raft thread, besides the interceptor of its messages."""

    def on_role_changed(self, old: int, new: int) -> None:
        """Handle a change between FOLLOWER, CANDIDATE and LEADER."""

    def on_peer_death(self, node: Peer) -> None:
        """Handle a member closing its connection."""

    def before_proposals(self) -> None:
        """Run in each tick of a leader, before it appends the queued proposals to its log."""

    def replicate(self, *, heartbeat: bool) -> None:
        """Send the followers what they lack. With `heartbeat`, each gets at least one message."""

    def apply_entry(self, entry: bytes) -> CommandResult | None:
        """Apply the committed entry after `last_applied`."""

    def install_snapshot(self) -> None:
        """Install the snapshot that a leader has just sent."""


class _Private[T]:
    """An attribute of `Library` that reads and writes a private attribute of its SyncObj."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._mangled = name if name.startswith("_") else _PREFIX + name

    def __get__(self, library: Library, owner: type) -> T:
        value: T = getattr(library.syncobj, self._mangled)
        return value

    def __set__(self, library: Library, value: T) -> None:
        setattr(library.syncobj, self._mangled, value)


class Library:
    """One member's SyncObj. Any thread may read the attributes; all else is for the Raft thread, unless noted."""

    role = _Private[int]("raftState")
    term = _Private[int]("raftCurrentTerm")
    leader = _Private[Peer | None]("raftLeader")
    election_deadline = _Private[float]("raftElectionDeadline")
    """`tick` starts an election after this time on `clock`."""
    heartbeat_deadline = _Private[float]("newAppendEntriesTime")
    """A leader's `tick` sends a heartbeat after this time. Sending entries resets it."""
    is_transfer_target = _Private[bool]("transferInProgress")
    commit_index = _Private[int]("raftCommitIndex")
    last_applied = _Private[int]("raftLastApplied")
    first_own_index = _Private[int | None]("noopIDx")
    """The index of the empty entry with which this member began its term as leader."""
    must_compact = _Private[bool]("forceLogCompaction")
    other_voters = _Private[set[Peer]]("otherNodes")
    non_voters = _Private[set[Peer]]("readonlyNodes")
    connected = _Private[set[Peer]]("connectedNodes")
    match_index = _Private[dict[Peer, int]]("raftMatchIndex")
    responded_at = _Private[dict[Peer, float]]("lastResponseTime")
    poller = _Private[Poller]("_poller")

    def __init__(
        self,
        settings: RaftSettings,
        journal: Journal,
        members: Iterable[Peer],
        hooks: Hooks,
        transport_class: type[Transport],
    ) -> None:
        def create_transport(syncobj: Any, _own: Peer, others: set[Peer]) -> InterceptedTransport:
            self.transport = transport_class(
                settings, syncobj._poller, monotonic, hooks.on_peer_death, lambda name: MemberNode(name, "")
            )
            for node in others:
                self.transport.addNode(node)
            syncobj.addOnTickCallback(self.transport.maintain_links)
            syncobj.addOnTickCallback(journal.sync)  # fsync while the new entries are in flight to the followers
            return InterceptedTransport(self.transport, hooks)

        snapshot_path = str(settings.data_dir / SNAPSHOT_FILE)
        conf = SyncObjConf(**library_options(settings), fullDumpFile=snapshot_path, journalFile=journal)
        conf.onStateChanged = hooks.on_role_changed
        others = {node.id: node for node in members}
        own = others.pop(settings.node_id)
        self.syncobj = _HookedSyncObj(self, hooks, own, list(others.values()), conf, transportClass=create_transport)
        self._check_private_names()
        pipe = self.syncobj._SyncObj__pipeNotifier
        self.poller.unsubscribe(pipe._PipeNotifier__pipeR)
        os.close(pipe._PipeNotifier__pipeR)
        os.close(pipe._PipeNotifier__pipeW)
        self.syncobj._SyncObj__pipeNotifier = self.waker = Waker(self.poller)

    def _check_private_names(self) -> None:
        attributes = (each.name for each in vars(Library).values() if isinstance(each, _Private))
        present = {name.removeprefix(_PREFIX) for name in (*vars(self.syncobj), *vars(SyncObj))}
        if missing := [name for name in (*attributes, *_OTHER_PRIVATE_NAMES) if name not in present]:
            raise UnsupportedLibrary(
                f"PySyncObj {VERSION} lacks the private names {', '.join(missing)}; install version 0.3.17"
            )

    def set_timeouts(self, settings: RaftSettings) -> None:
        """Use the timeouts of these settings from now on."""
        for name, value in library_options(settings).items():
            setattr(self.syncobj.conf, name, value)

    def use_snapshots(self, store: SnapshotStore) -> None:
        """Replace the library's pickled snapshots. The caller restores the state from this store at startup."""
        self.syncobj._SyncObj__serializer = store
        self.syncobj._SyncObj__needLoadDumpFile = False

    def linked_nodes(self) -> list[Peer]:
        """Return the nodes with an open link, including those that are not members according to this log."""
        return [MemberNode(name, "") for name in sorted(self.transport.connected())]

    def tick(self, wait_s: float) -> None:
        """Run one iteration of the library, which ends by waiting for messages."""
        self.syncobj.doTick(wait_s)

    def read_messages(self) -> None:
        """Handle the messages that have arrived, without waiting."""
        self.syncobj._poller.poll(0.0)

    def submit(self, entry: bytes, callback: ProposalCallback) -> None:
        """Queue a log entry. Thread-safe; the callback runs on the Raft thread, or at once if the queue is full."""
        # The tick that sends the entry would first send a heartbeat that is due, and wake each follower twice.
        self.heartbeat_deadline = max(self.heartbeat_deadline, clock() + self.syncobj.conf.autoTickPeriod)
        self.syncobj._applyCommand(entry, callback)

    def transfer_leadership(self, node: Peer, callback: ProposalCallback) -> None:
        """Ask a fully caught-up voter to start an election now."""
        self.syncobj.transferLeadership(node, callback)

    def store_term(self, term: int, vote: str | None) -> None:
        """Set the term and this member's vote in it, durably."""
        self.syncobj._SyncObj__setCurrentTerm(term, vote)

    def step_down(self, term: int) -> None:
        """Become a follower in a higher term that a peer reported (Raft, section 5.1)."""
        self.store_term(term, None)
        self.become_follower()

    def become_follower(self) -> None:
        """Become a follower that knows no leader. The term and the vote stay."""
        self.syncobj._SyncObj__setState(FOLLOWER)
        self.leader = None

    def close(self) -> None:
        """Close the transport, the journal and the waker."""
        self.syncobj.destroy()
        self.waker.close()


class _HookedSyncObj(SyncObj):  # type: ignore[misc]
    """Overrides of the library's private methods."""

    _SyncObj__pipeNotifier: Any
    _SyncObj__serializer: SnapshotStore
    _SyncObj__needLoadDumpFile: bool

    def __init__(self, library: Library, hooks: Hooks, *arguments: Any, **options: Any) -> None:
        self._library = library
        self._hooks = hooks
        super().__init__(*arguments, **options)

    def _SyncObj__doApplyCommand(self, entry: bytes) -> CommandResult | None:
        return self._hooks.apply_entry(entry)

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        assert clearJournal
        self._hooks.install_snapshot()

    def _SyncObj__sendAppendEntries(self) -> None:
        self._library.heartbeat_deadline = clock() + self.conf.appendEntriesPeriod
        self._hooks.replicate(heartbeat=True)

    def _checkCommandsToApply(self) -> None:
        """Append the queued proposals. A follower rejects them, where the library would forward them."""
        library = self._library
        if library.role == LEADER:
            self._hooks.before_proposals()
            super()._checkCommandsToApply()
            self._hooks.replicate(heartbeat=False)  # what the last acknowledgements have made room for
            if not library.other_voters and self._SyncObj__raftLog.last_index > library.commit_index:
                library.waker.notify()  # a single voter commits in the next tick, and no response would start that
            return
        while True:
            try:
                _, callback = self._SyncObj__commandsQueue.get_nowait()
            except queue.Empty:
                return
            callback(None, NOT_LEADER)
