"""Describes the operator switches in a cluster snapshot, and a chain that they have halted."""

import json
import shlex
from itertools import product
from typing import Any

from flashblocks.actors.cluster.status import NO_STATUS
from flashblocks.cli.discovery import DEFAULT_NAME
from flashblocks.cli.status.snapshot import Snapshot

MINER_SWITCHES = ("max_tx_da_bytes", "max_block_da_bytes", "gas_limit", "min_tip_wei")
SHARED_SWITCHES = {
    "conductor": ("paused", "stopped"),
    "op-node": ("recover_mode", "max_safe_lag"),
    "rollup-boost": ("execution_mode",),
    "builder": MINER_SWITCHES,
    "fallback-el": MINER_SWITCHES,
}
"""The switches that decide whether a group leads, or what it builds."""


def describe_switches(snapshot: Snapshot) -> list[str]:
    """Return a heading and one line per switch that is set, naming its components; no lines if none is set."""
    components: dict[str, list[str]] = {}
    for actor_name, status in snapshot.statuses.items():
        for name, value in (status or NO_STATUS).switches.items():
            components.setdefault(_describe_switch(name, value), []).append(actor_name)
    lines = [f"  {text}: {', '.join(names)}" for text, names in components.items()]
    return ["operator switches:", *lines] if lines else []


def describe_differing_switches(snapshot: Snapshot) -> list[str]:
    """Return a warning for each switch that only some groups have. A component that does not report any is ignored."""
    components: dict[str, list[str]] = {}
    for component, names in SHARED_SWITCHES.items():
        statuses = {group.name: snapshot.status(group, component) for group in snapshot.endpoints.groups}
        switches = {group: each.switches for group, each in statuses.items() if each and "switches" in each.raw}
        for name, (group, own) in product(names, switches.items()):
            if name in own and any(other.get(name) != own[name] for other in switches.values()):
                components.setdefault(_describe_switch(name, own[name]), []).append(f"{group}/{component}")
    return [
        f"WARNING: the groups' switches differ: {text} is set only on {', '.join(names)}. "
        "That matters at a failover; undo it, or set it on every group"
        for text, names in components.items()
    ]


def describe_configuration(snapshot: Snapshot) -> list[str]:
    """Return a sentence for each problem that conductors have found, naming their groups."""
    groups: dict[str, list[str]] = {}
    for group in snapshot.endpoints.groups:
        for problem in (snapshot.status(group, "conductor") or NO_STATUS).problems:
            groups.setdefault(problem, []).append(group.name)
    return [f"{', '.join(names)}: {problem}" for problem, names in groups.items()]


def describe_halt(snapshot: Snapshot, *, or_leader: bool = False) -> list[str]:
    """Return lines that say how to resume a chain that an operator has halted; no lines if it is not halted.

    A chain is halted if no sequencer runs and every conductor is paused or stopped.

    Args:
        or_leader: Also accept that only the leader's conductor is. That does not hold while a cluster starts, because
            such a conductor transfers a leadership that it has just won.
    """
    conductors = [(group, snapshot.status(group, "conductor") or NO_STATUS) for group in snapshot.endpoints.groups]
    inactive = [group for group, status in conductors if status.is_switched_off]
    halted = len(inactive) == len(conductors) or (or_leader and snapshot.leading_group in inactive)
    if not halted or any(status.active for _, status in conductors):
        return []
    on = "conductor" if len(inactive) == len(conductors) else ",".join(f"{each.name}/conductor" for each in inactive)
    return [
        "the chain is halted: an operator has paused or stopped its conductors, and no sequencer runs. To resume:",
        _call_command(snapshot, "conductor_resume", on),
    ]


def describe_unused_builder(snapshot: Snapshot) -> list[str]:
    """Return lines that say how to get flashblocks again if an operator has switched off the leader's builder."""
    group = snapshot.leading_group
    if group is None or not snapshot.is_sequencing:
        return []
    mode = (snapshot.status(group, "rollup-boost") or NO_STATUS).execution_mode
    if mode == "enabled":
        return []
    cause = f"no flashblocks are streamed: the execution mode of the leader, {group.name}, is {mode}."
    call = "debug_setExecutionMode enabled"
    if snapshot.endpoints.hosts:  # rollup-boost listens for this call on its host's loopback
        boost = group.actors["rollup-boost"]
        return [f"{cause} To enable it, run on {boost.host}:", f"  flashblocks call {call} --on {boost.debug}"]
    return [f"{cause} To enable it:", _call_command(snapshot, call, f"{group.name}/rollup-boost")]


def _describe_switch(name: str, value: Any) -> str:
    return name if value is True else f"{name} {value if isinstance(value, str) else json.dumps(value)}"


def _call_command(snapshot: Snapshot, call: str, on: str) -> str:
    name = snapshot.endpoints.name
    return f"  flashblocks call {call} --on {on}" + ("" if name == DEFAULT_NAME else f" --name {shlex.quote(name)}")
