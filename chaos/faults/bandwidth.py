"""Limits of bandwidth, as classes of an HTB queue discipline. Packets that nftables gives no class pass unshaped.

All faults on an interface share the queue discipline, and the last one removes it.
"""

import fcntl
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.local.firewall import run_program

HANDLE = "fb00:"
DEFAULT_HANDLE = "0:"
INGRESS_HANDLE = "ffff:"
QUANTUM_BYTES = 65536


def find_interface(address: str) -> str:
    """Return the interface that leads to an address. Raises ClusterError if it has a queue discipline of its own."""
    interface = str(json.loads(run_program("ip", "-json", "route", "get", address))[0]["dev"])
    _has_queue_discipline(interface)
    return interface


def add_classes(undo: Undo, interfaces: Sequence[str], count: int, mbit: float) -> list[str]:
    """Add `count` classes to each interface, and return their ids, which are the same on all."""
    with _lock():
        used = {name for interface in interfaces for name in _classes(interface)}
        free = (name for number in itertools.count(1) if (name := f"{HANDLE}{number:x}") not in used)
        classes = list(itertools.islice(free, count))
        undo.arm(remove_classes, list(interfaces), classes)
        for interface in interfaces:
            if not _has_queue_discipline(interface):
                run_program("tc", "qdisc", "add", "dev", interface, "root", "handle", HANDLE, "htb")
            for name in classes:
                limit = ("htb", "rate", f"{mbit * 1e6:.0f}bit", "quantum", str(QUANTUM_BYTES))
                run_program("tc", "class", "add", "dev", interface, "parent", HANDLE, "classid", name, *limit)
    return classes


def remove_classes(interfaces: list[str], classes: list[str]) -> None:
    """Undo `add_classes`."""
    with _lock():
        for interface in interfaces:
            with suppress(ClusterError):  # an administrator has replaced the queue discipline
                found = _classes(interface)
                for name in found.intersection(classes):
                    run_program("tc", "class", "delete", "dev", interface, "classid", name)
                if found.issubset(classes) and _has_queue_discipline(interface):
                    run_program("tc", "qdisc", "delete", "dev", interface, "root", "handle", HANDLE)


def _has_queue_discipline(interface: str) -> bool:
    """Return whether an interface has ours, as opposed to the kernel's default. Raises ClusterError for any other."""
    kinds = {
        each["handle"]: each["kind"]
        for each in json.loads(run_program("tc", "-json", "qdisc", "show", "dev", interface))
    }
    for handle in kinds.keys() - {HANDLE, DEFAULT_HANDLE, INGRESS_HANDLE}:
        raise ClusterError(
            f"{interface} has a queue discipline of its own ({kinds[handle]}), which `mbit` would replace; "
            "remove it, or use only `delay_ms` and `loss`"
        )
    return HANDLE in kinds


def _classes(interface: str) -> set[str]:
    return set(
        re.findall(rf"^class htb ({HANDLE}\w+)", run_program("tc", "class", "show", "dev", interface), re.MULTILINE)
    )


@contextmanager
def _lock() -> Iterator[None]:
    """Exclude the faults of all clusters and users that share these interfaces."""
    with open("/proc/self/ns/net", "rb") as namespace:
        fcntl.flock(namespace, fcntl.LOCK_EX)
        yield
