"""The state of each component in a snapshot, as a word for tables and as a sentence that needs no legend."""

from flashblocks.actors.cluster.endpoints import Process
from flashblocks.actors.cluster.process_registry import OUT_OF_MEMORY
from flashblocks.actors.cluster.status import Status
from flashblocks.cli.status.snapshot import DEGRADED, GOOD, Snapshot, health, health_grade
from flashblocks.conductor.health import UnhealthyReason

UNHEALTHY_PREFIX = "sequencer is not healthy: "


def state_word(status: Status | None) -> str:
    """Return "ok", "syncing", "degraded", "failing" or "down"."""
    if status is None:
        return "down"
    if health(status) == "syncing":
        return "syncing"
    return {GOOD: "ok", DEGRADED: "degraded"}.get(health_grade(status), "failing")


def describe_problems(snapshot: Snapshot) -> list[str]:
    """Return a line for each problem and each count of unplanned restarts, naming the components that have it."""
    names_by_problem: dict[str, list[str]] = {}
    for each in snapshot.endpoints.components():
        for problem in filter(
            None, (_describe_state(snapshot.statuses[each.actor_name]), *_describe_restarts(each.process))
        ):
            names_by_problem.setdefault(problem, []).append(each.short_name)
    return [
        f"{', '.join(_with_whole_groups(names, snapshot))}: {problem}" for problem, names in names_by_problem.items()
    ]


def _with_whole_groups(names: list[str], snapshot: Snapshot) -> list[str]:
    """Return *names* with a group's name in place of its components, if all of them are there."""
    whole = {
        group.name
        for group in snapshot.endpoints.groups
        if all(f"{group.name}/{component}" in names for component in group.actors)
    }
    return list(dict.fromkeys(group if (group := name.partition("/")[0]) in whole else name for name in names))


def _describe_restarts(process: Process) -> list[str]:
    for_memory = process.out_of_memory_kills
    causes = {"a crash or kill": process.unplanned_restarts - for_memory, OUT_OF_MEMORY: for_memory}
    return [
        f"restarted {'once' if count == 1 else f'{count} times'} after {cause}"
        for cause, count in causes.items()
        if count
    ]


def _describe_state(status: Status | None) -> str:
    if status is None:
        return "no response"
    if status.state_sync_percent is not None:
        return f"downloading the state, at {status.state_sync_percent} %"
    if status.highest_block is not None:
        return f"syncing, at block {status.number} of {status.highest_block}"
    if health_grade(status) == GOOD:
        missing = status.missing_history_blocks
        return f"fetching {missing} old blocks" if missing else ""
    word = health(status)
    reason = UnhealthyReason.__members__.get(word.upper())
    if reason is UnhealthyReason.LAGGING:
        return "lagging behind the chain's head"
    if reason is not None:
        return str(reason.value).removeprefix(UNHEALTHY_PREFIX)
    return status.health_detail or word
