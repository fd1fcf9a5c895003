"""How a process reports an event, such as a stall of its own event loop, to the recorder of its host."""

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.raft.delays import StallProbe
from flashblocks.tracing.events import Event, Kind

EVENT_SOCKET = "events"  # in the run directory
PROBE_INTERVAL_S = 0.2
LATE_S_MIN = 0.3
"""With PROBE_INTERVAL_S, every stall of half a second is noticed."""


def report_event(run_dir: Path, event: Event) -> bool:
    """Send an event to this host's `EventRecorder` without blocking, and return whether that has taken it."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(msgspec.json.encode(event), socket.MSG_DONTWAIT, str(run_dir / EVENT_SOCKET))
        return True
    return False


def watch_stalls(target: str, report: Callable[[Event], object]) -> StallProbe:
    """Report each stall of the running event loop when it has ended, until the returned probe is stopped."""
    cpu_s = time.process_time()

    def on_probe(_: float, late_s: float) -> None:
        nonlocal cpu_s
        cpu_before_s = cpu_s
        cpu_s = time.process_time()
        if late_s >= LATE_S_MIN:
            is_busy = cpu_s - cpu_before_s >= late_s / 2
            detail = "the process was busy" if is_busy else "the process was suspended, blocked or short of CPU time"
            now = time.time()
            report(Event(Kind.STALL, target, now - late_s, now, detail))

    probe = StallProbe(PROBE_INTERVAL_S, on_probe)
    probe.start()
    return probe
