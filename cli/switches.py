"""Describes the operator switches in a cluster snapshot, and a chain that they have halted."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any


def describe_switches(snapshot: Mapping[str, Any]) -> list[str]:
    """Return a heading and one line per switch that is set, naming its components; no lines if none is set."""
    components: dict[str, list[str]] = {}
    for group in snapshot["groups"]:
        for component, entry in group["actors"].items():
            for name, value in (entry.get("status") or {}).get("switches", {}).items():
                text = name if value is True else f"{name} {value if isinstance(value, str) else json.dumps(value)}"
                components.setdefault(text, []).append(f"{group['name']}/{component}")
    lines = [f"  {text}: {', '.join(names)}" for text, names in components.items()]
    return ["operator switches:", *lines] if lines else []


def describe_halt(snapshot: Mapping[str, Any], *, or_leader: bool = False) -> list[str]:
    """Return lines that say how to resume a chain that an operator has halted; no lines if it is not halted.

    A chain is halted if no sequencer runs and every conductor is paused or stopped.

    Args:
        or_leader: Also accept that only the leader's conductor is. That does not hold while a cluster starts, because
            such a conductor transfers a leadership that it has just won.
    """
    conductors = {group["name"]: group["actors"]["conductor"] for group in snapshot["groups"]}
    statuses = {name: entry["status"] for name, entry in conductors.items() if entry["status"] is not None}
    inactive = [name for name, status in statuses.items() if {"paused", "stopped"} & set(status.get("switches", ()))]
    leader = (snapshot["leader"] or {}).get("group")
    halted = len(inactive) == len(conductors) or (or_leader and leader in inactive)
    if not halted or any(status.get("active") for status in statuses.values()):
        return []
    return [
        "the chain is halted: an operator has paused or stopped its conductors, and no sequencer runs. To resume:",
        _curl_command([conductors[name]["rpc"] for name in inactive], "conductor_resume"),
    ]


def describe_unused_builder(snapshot: Mapping[str, Any]) -> list[str]:
    """Return lines that say how to get flashblocks again if an operator has switched off the leader's builder."""
    leader = snapshot["leader"] or {}
    for group in snapshot["groups"]:
        entry = group["actors"].get("rollup-boost") or {}
        mode = (entry.get("status") or {}).get("switches", {}).get("execution_mode", "enabled")
        if group["name"] == leader.get("group") and leader.get("active") and mode != "enabled":
            return [
                f"no flashblocks are streamed: the execution mode of the leader, {group['name']}, is {mode}. "
                "To enable it, run on its host:",
                _curl_command([entry["debug"]], "debug_setExecutionMode", "enabled"),
            ]
    return []


def _curl_command(urls: list[str], method: str, *params: Any) -> str:
    request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}, separators=(",", ":"))
    return f"  curl -s -H 'Content-Type: application/json' -d '{request}' {' '.join(urls)}"
