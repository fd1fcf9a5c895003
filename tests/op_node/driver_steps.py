"""Advances the op-node's driver, and checks the type of each action."""

from flashblocks.op_node.actions import QueryOpenBlockAction, StartBuildAction
from flashblocks.op_node.driver import ResumePoint, SequencerDriver


def expect(driver: SequencerDriver, now: float, kind: type):
    step = driver.next_step(now)
    assert isinstance(step, kind), step
    driver.check()
    return step


def advance_to_build(driver: SequencerDriver, now: float, open_block: ResumePoint | None = None) -> StartBuildAction:
    query = expect(driver, now, QueryOpenBlockAction)
    driver.on_open_block(now, query.job, open_block)
    return expect(driver, now, StartBuildAction)
