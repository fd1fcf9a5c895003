"""What a leader sends to each follower: entries, a snapshot or a heartbeat. This replaces PySyncObj's sending.

As in etcd, a follower is in one of three states. Its link keeps the order of messages, and a new link starts anew.

| State | The leader sends | Until |
|---|---|---|
| `REPLICATE` | all entries, as fast as the window allows (`window.py`) | one is rejected |
| `PROBE` | one message from the index that the follower named | it is accepted, or that index has been compacted |
| `SNAPSHOT` | the state in chunks, as fast as the window allows | all are acknowledged; then it probes after them |
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from flashblocks.raft.journal import Journal
from flashblocks.raft.replication import Message, term_at
from flashblocks.raft.snapshot_format import SnapshotEncoder
from flashblocks.raft.syncobj import LEADER, Library, clock
from flashblocks.raft.transport import Peer
from flashblocks.raft.window import Window


class State(Enum):
    """What the leader knows of a follower's log; see the table above."""

    REPLICATE = auto()
    PROBE = auto()
    SNAPSHOT = auto()


@dataclass
class Progress:
    """One follower's position. During a snapshot, `next_index` follows the snapshot's last entry."""

    next_index: int
    state: State = State.REPLICATE
    window: Window = field(default_factory=Window)
    probed_index: int = 0
    snapshot: SnapshotEncoder | None = None
    chunks_sent: int = 0
    chunks_acknowledged: int = 0


class Replicator:
    """Replicates a leader's log to the connected members. Runs on the Raft thread.

    Args:
        send: Sends a message to a member.
        take_snapshot: Returns the applied state. A transfer keeps its own, so a compaction does not interrupt it.
    """

    def __init__(
        self,
        journal: Journal,
        library: Library,
        message_bytes_max: int,
        send: Callable[[Peer, Message], object],
        take_snapshot: Callable[[], SnapshotEncoder],
    ) -> None:
        self._journal = journal
        self._library = library
        self._message_bytes_max = message_bytes_max
        self._send = send
        self._take_snapshot = take_snapshot
        self._followers: dict[Peer, Progress] = {}

    def on_role_changed(self) -> None:
        """Forget every position. A new leader assumes that its followers have its log."""
        self._followers = {}
        self._follow_connections()

    def on_connected(self, node: Peer) -> None:
        """Start anew with a member. A heartbeat comes first, because only a known leader's bytes count as contact."""
        self._followers.pop(node, None)
        self.replicate(heartbeat=True)

    def oldest_needed_index(self) -> int:
        """Return the first index that the log must keep for every connected follower to continue."""
        return min((each.next_index - 1 for each in self._followers.values()), default=self._journal.last_index)

    def replicate(self, *, heartbeat: bool) -> None:
        """Send each follower what its window allows. With `heartbeat`, each gets at least one message."""
        self._follow_connections()
        library = self._library
        envelope = {"type": "append_entries", "term": library.term, "commit_index": library.commit_index}
        for node in self._followers:
            progress = self._followers[node] = self._skip_compacted_entries(self._followers[node])
            needs_heartbeat = heartbeat
            while node in library.connected and (content := self._next_content(progress)):
                self._send(node, envelope | content)
                needs_heartbeat = False
            if needs_heartbeat:
                empty = {"serialized": None} if progress.state is State.SNAPSHOT else self._entries(progress, 0)
                self._send(node, envelope | empty)

    def on_report(self, node: Peer, report: Message) -> None:
        """Handle a follower's response in the current term."""
        progress = self._followers.get(node)
        if progress is None or report.get("partial"):
            return
        index = min(report["next_node_idx"], self._journal.last_index + 1)
        if progress.state is State.SNAPSHOT:
            if not report["success"] and not report["reset"]:
                self._on_chunk_acknowledged(node, progress)
        elif report["success"]:
            progress.window.on_acknowledged(index - 1, clock())
            progress.next_index = max(progress.next_index, index)
            progress.state = State.REPLICATE
        elif report["reset"] and (progress.state is State.REPLICATE or index < progress.probed_index):
            # While it probes, any other rejection is that of a heartbeat, or of an earlier message.
            self._probe(node, index)

    def _on_chunk_acknowledged(self, node: Peer, progress: Progress) -> None:
        progress.chunks_acknowledged += 1
        progress.window.on_acknowledged(progress.chunks_acknowledged, clock())
        if progress.snapshot is None and progress.window.is_empty:
            self._probe(node, progress.next_index)

    def _probe(self, node: Peer, index: int) -> None:
        index = max(index, self._library.match_index[node] + 1)
        self._followers[node] = Progress(index, State.PROBE, probed_index=index)

    def _follow_connections(self) -> None:
        library = self._library
        members = (library.other_voters | library.non_voters) & library.connected if library.role == LEADER else ()
        self._followers = {
            node: self._followers.get(node) or Progress(self._journal.last_index + 1) for node in members
        }

    def _skip_compacted_entries(self, progress: Progress) -> Progress:
        """Return `progress`, or what replaces it if the log no longer has the follower's position."""
        if progress.state is State.SNAPSHOT or progress.next_index > self._journal[0][1]:
            return progress
        if progress.state is State.REPLICATE:  # await a rejection: a member that is rejoining may ignore every chunk
            return Progress(self._journal.last_index + 1)
        snapshot = self._take_snapshot()
        return Progress(snapshot.last_index + 1, State.SNAPSHOT, snapshot=snapshot)

    def _next_content(self, progress: Progress) -> Message | None:
        if progress.state is State.SNAPSHOT:
            has_more = progress.snapshot is not None
        else:
            is_waiting = progress.state is State.PROBE and not progress.window.is_empty
            has_more = progress.next_index <= self._journal.last_index and not is_waiting
        if not has_more or not (size := min(progress.window.next_message_bytes(clock()), self._message_bytes_max)):
            return None
        if progress.snapshot is not None:
            return self._next_chunk(progress, progress.snapshot, size)
        content = self._entries(progress, size)
        entries = content["entries"]
        progress.window.on_sent(entries[-1][1], sum(len(command) for command, _, _ in entries), clock())
        progress.next_index = entries[-1][1] + 1
        return content

    def _entries(self, progress: Progress, size_bytes: int) -> Message:
        previous = progress.next_index - 1
        entries = self._journal.read_entries(progress.next_index, size_bytes) if size_bytes else []
        return {"entries": entries, "prevLogIdx": previous, "prevLogTerm": term_at(self._journal, previous)}

    def _next_chunk(self, progress: Progress, snapshot: SnapshotEncoder, size_bytes: int) -> Message:
        chunk = snapshot.read(size_bytes)
        progress.chunks_sent += 1
        progress.window.on_sent(progress.chunks_sent, len(chunk), clock())
        if not chunk:
            progress.snapshot = None
        return {"serialized": (chunk, progress.chunks_sent == 1, not chunk)}
