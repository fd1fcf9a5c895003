"""Steps of a scripted test on simulated Raft members: wait for a leader, propose, partition."""

from flashblocks.raft.syncobj import LEADER
from flashblocks.replicated_state.state_machine import Accepted, Claim, encode_command
from tests.raft.member import next_append
from tests.raft.simulated_members import CALM_S, SimulatedNode, World, run


def wait_for_leader(world: World) -> SimulatedNode:
    run(world, CALM_S, False, until=lambda: any(is_ready_leader(node) for node in world.nodes.values()))
    return max(filter(is_ready_leader, world.nodes.values()), key=lambda node: node.consensus.stats()["term"])


def is_ready_leader(node: SimulatedNode) -> bool:
    consensus = node.consensus
    return consensus is not None and not node.paused and consensus.role() == LEADER and consensus.is_caught_up()


def submit(world: World, leader: SimulatedNode, command) -> list:
    """Propose a command, run for half a second and return the results received."""
    results: list = []
    leader.consensus.submit(encode_command(command), lambda result, reason: results.append(result))
    run(world, 0.5, with_faults=False)
    return results


def wait_for_claimed_leader(world: World) -> SimulatedNode:
    """Return a leader that has claimed its term, retrying because the first one may be deposed immediately."""
    for _ in range(20):
        leader = wait_for_leader(world)
        results = submit(world, leader, Claim(leader.consensus.stats()["term"], leader.name))
        if all(isinstance(result, Accepted) for result in results):
            return leader
    raise AssertionError("no leader lasted long enough to claim an epoch")


def partition(world: World, one: list[SimulatedNode], two: list[SimulatedNode]) -> None:
    world.cut_links |= {(a.name, b.name) for a in one for b in two} | {(a.name, b.name) for a in two for b in one}


def append(world: World, leader: SimulatedNode) -> bool:
    state = leader.consensus.state_machine.state
    return submit(world, leader, next_append(state, state.epoch, leader.name, 50)) == [Accepted()]
