"""The production Raft node, with PySyncObj and the journal, whose thread is a series of events on the virtual clock."""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from flashblocks.chaos.simulation import raft_links
from flashblocks.chaos.simulation.kernel import NULL_LOGGER, Override, Process, VirtualClock, running_process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.raft_links import SimulatedLink, SimulatedTransport, find_listener
from flashblocks.raft import consensus, elections, journal, node, rejections, rejoin, snapshots, syncobj
from flashblocks.raft.consensus import Consensus
from flashblocks.raft.journal import Journal
from flashblocks.raft.node import RaftCallbacks, RaftNode, StateChangeCallback
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import Message
from flashblocks.replicated_state.commands import StateChange

SMALL_LOG: Final = {
    "segment_bytes": 32 << 10,
    "free_space_bytes_min": 1,
    "compaction_entries": 40,
    "trailing_entries": 15,
}
"""With these settings, a run of seconds starts segments, compacts the log and sends snapshots."""
SWITCH_S_MIN: Final = 0.00002
SWITCH_S_MAX: Final = 0.0005
"""The range of the time from one thread's request until the other thread runs."""
SNAPSHOT_WRITE_S: Final = 0.005


def raft_overrides(clock: VirtualClock) -> list[Override]:
    """Return what gives `raft/` and PySyncObj the virtual clock, its random numbers and no thread of their own."""
    library = syncobj.pysyncobj_module  # type: ignore[attr-defined]
    return [
        *raft_links.OVERRIDES,
        (syncobj, "monotonic", clock.time),
        (library, "monotonicTime", clock.time),
        (journal, "time", SimpleNamespace(monotonic=lambda: clock.now + running_process().blocked_s)),
        *((module, "random", clock.random) for module in (library, elections, rejoin)),
        *((module, "_log", NULL_LOGGER) for module in (consensus, node, rejoin, rejections, snapshots)),
        (library, "logger", NULL_LOGGER),
        (library, "createPoller", lambda kind: _Poller(running_process())),
        (syncobj, "Waker", lambda poller: poller),
        (snapshots, "ThreadPoolExecutor", _SnapshotThread),
    ]


def is_for_event_loop(function: Callable[..., Any]) -> bool:
    """Return whether an event belongs to a conductor's event loop, and not to Raft's threads or their sockets."""
    owner = getattr(function, "__self__", None)
    return not isinstance(getattr(owner, "endpoint", owner), _Poller | _SnapshotThread | SimulatedLink)


class SimulatedRaftNode(RaftNode):
    """A Raft member of a simulated process. Its addresses have the form `slot:port`."""

    def __init__(self, network: Network, process: Process, settings: RaftSettings, callbacks: RaftCallbacks) -> None:
        transport_class: Any = partial(SimulatedTransport, network, process, self._on_sent)
        super().__init__(msgspec.structs.replace(settings, **SMALL_LOG), callbacks, transport_class)
        self._network = network
        self._process = process
        self._last_callback_at = 0.0
        self.on_sent: Callable[[str, Message], None] = lambda receiver, message: None
        self.on_journal_opened: Callable[[Journal], None] = lambda opened: None

    def observe(self, on_state_change: StateChangeCallback, on_leadership: Callable[[bool, int], None]) -> None:
        """Call an observer after each of the conductor's callbacks of the same name."""
        own = self._callbacks

        def state_changed(change: StateChange, replayed: bool) -> None:
            own.on_state_change(change, replayed)
            on_state_change(change, replayed)

        def leadership_changed(leading: bool, term: int) -> None:
            own.on_leadership(leading, term)
            on_leadership(leading, term)

        self._callbacks = msgspec.structs.replace(own, on_state_change=state_changed, on_leadership=leadership_changed)

    def _on_sent(self, receiver: str, message: Message) -> None:
        self.on_sent(receiver, message)

    def _open_journal(self) -> Journal:
        opened = super()._open_journal()
        self.on_journal_opened(opened)
        return opened

    def _start_thread(self, member: Consensus) -> Any:
        poller: Any = member.library.poller

        def run_once() -> bool:
            self._requests.appendleft(lambda _: poller.poll(0.0))  # the previous tick's wait ends with these reads
            return self._run_once(member)

        self._process.disk.is_damaged = False
        poller.start(run_once)
        return SimpleNamespace(join=poller.join)

    def _call_on_loop(self, function: Callable[..., None], *arguments: Any) -> None:
        clock = self._process.clock
        due_at = clock.now + self._process.blocked_s + SWITCH_S_MAX * clock.draw()
        self._last_callback_at = max(self._last_callback_at, due_at)
        clock.at(self._last_callback_at, self._process, function, *arguments)

    async def identify(self, address: str) -> str:
        """Return the name of the member that listens at `address`. Raises OSError if none does."""
        await asyncio.sleep(SWITCH_S_MAX)
        listener = find_listener(self._network, self._process, address)
        if listener is None:
            raise ConnectionRefusedError("connection refused")
        return listener.member

    def release_files(self) -> None:
        """Close the files of a process that has been killed."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join()


class _Poller:
    """Takes the place of PySyncObj's poller and of its waker, and so decides when the Raft thread runs."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._clock = process.clock
        self._readable: deque[Callable[[], None]] = deque()
        self._run_once: Callable[[], bool] | None = None
        self._wait_s = 0.0
        self._blocked_until = 0.0
        self._due_at = float("inf")

    def start(self, run_once: Callable[[], bool]) -> None:
        self._run_once = run_once
        self.notify()

    def join(self) -> None:
        """Run the last iteration of a thread that has been asked to stop."""
        self._readable.clear()
        run_once, self._run_once = self._run_once, None
        if run_once is not None:
            run_once()

    def enqueue(self, read: Callable[[], None]) -> None:
        self._readable.append(read)
        self.notify()

    def poll(self, timeout_s: float) -> None:
        self._wait_s = timeout_s
        while self._readable:
            self._readable.popleft()()

    def notify(self) -> None:
        if self._due_at > max(self._clock.now, self._blocked_until) + SWITCH_S_MAX:
            self._run_in(SWITCH_S_MAX * self._clock.draw())

    def _run_in(self, delay_s: float) -> None:
        due_at = max(self._clock.now + delay_s, max(self._clock.now, self._blocked_until) + SWITCH_S_MIN)
        if due_at < self._due_at:
            self._due_at = due_at
            self._clock.at(due_at, self._process, self._run, due_at)

    def _run(self, due_at: float) -> None:
        if due_at != self._due_at:
            return
        self._due_at = float("inf")
        if self._clock.now > due_at and not self._process.slow_s:  # after SIGSTOP, let the buffered messages arrive
            self.notify()
        elif self._run_once is not None:
            self._process.blocked_s = 0.0
            is_running = self._run_once()
            self._blocked_until = self._clock.now + self._process.blocked_s
            if is_running:
                self._run_in(self._wait_s)
            else:
                self._run_once = None

    def subscribe(self, *_: object) -> None:
        """Do nothing; there are no descriptors to watch."""

    unsubscribe = close = subscribe


class _SnapshotThread:
    """An executor and its future. It writes a snapshot a moment after the submission, or when it is waited for."""

    def __init__(self, max_workers: int, thread_name_prefix: str) -> None:
        self._work: deque[Callable[[], None]] = deque()

    def submit(self, target: Callable[..., None], *args: Any) -> _SnapshotThread:
        self._work.append(partial(target, *args))
        running_process().after(SNAPSHOT_WRITE_S, self.result)
        return self

    def shutdown(self) -> None:
        self.result()

    def result(self) -> None:
        while self._work:
            self._work.popleft()()
