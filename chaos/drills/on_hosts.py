"""Drills whose faults act on their victims' files and processes. On multiple hosts, each host applies its own part."""

import random

import msgspec

from flashblocks.chaos.drills.definition import Drill, FaultContext, Scenario
from flashblocks.chaos.faults.on_hosts import DelegatedFault, can_delegate, host_faults_skip_reason
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.target import DrillTarget, remote_hosts_skip_reason

SEED_BITS = 32


def on_victims_hosts(drill: Drill) -> Drill:
    """Return the drill with its fault delegated to hosts that allow it. The fault must act only on its `victims`."""

    def fault(context: FaultContext) -> Fault:
        if not can_delegate(context.target):
            return _create(drill, context)
        seed = context.random.getrandbits(SEED_BITS)
        whole = create_seeded(drill, context.target, context.leader.name, seed)
        return DelegatedFault(context.target, whole, "drill", drill=drill.name, leader=context.leader.name, seed=seed)

    checks = tuple(_skip_reason if check is remote_hosts_skip_reason else check for check in drill.preconditions)
    return msgspec.structs.replace(drill, fault=fault, preconditions=checks)


def create_seeded(drill: Drill, target: DrillTarget, leader: str, seed: int) -> Fault:
    """Return a drill's fault, with the same victims in every process."""
    groups = {group.name: group for group in target.groups()}
    return _create(drill, FaultContext(target, groups.pop(leader), list(groups.values()), random.Random(seed)))


def _create(drill: Drill, context: FaultContext) -> Fault:
    assert not isinstance(drill.fault, Scenario)
    return drill.fault(context)


def _skip_reason(target: DrillTarget) -> str | None:
    return None if can_delegate(target) else host_faults_skip_reason(target) or remote_hosts_skip_reason(target)
