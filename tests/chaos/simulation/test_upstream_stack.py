"""The conductor among the stand-ins for all of upstream's programs. `test_cluster.py` runs their random schedules."""

import pytest
from msgspec.structs import replace

from flashblocks.chaos.checking.checker import CHANGED_RESULT
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import Selection
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.frames import FlashblockFrame, build_frame

NEVER = 1 << 40


def simulate(*schedule, seed=0, **programs):
    options = SimulationOptions(
        shape=ClusterShape(3, 1, 250, -70, 1.0, 0),
        schedule=schedule,
        fork_s=NEVER,
        upstream=UpstreamPrograms(**programs),
        upstream_boosts=("flashblocks",),
    )
    run = SimulatedCluster(seed, options).run()
    assert run.report.violations == ()
    return run


def rewinds(run):
    return {(event.epoch, event.number) for event in run.history if isinstance(event, RewindAnnounced)}


def test_one_seed_in_five_has_upstreams_programs_and_their_faults():
    options = [Selection().options_for(seed) for seed in range(100)]
    chosen = [each for each in options if each.upstream]
    assert len(chosen) == 20 and {each.upstream.client for each in chosen} == {"op-geth", "op-reth"}
    assert all((faults.L1_REORG in each.kinds) == bool(each.upstream) for each in options)
    assert all(all(each.upstream_boosts) and not each.rewindable for each in chosen)


def test_fault_that_needs_upstreams_programs_gives_them_to_every_seed():
    options = [Selection(kinds=(faults.CRASH, faults.RESET)).options_for(seed) for seed in range(5)]
    assert all(each.upstream and each.kinds == (faults.CRASH, faults.RESET) for each in options)


@pytest.mark.extended
@pytest.mark.parametrize(("draw", "count"), [(0.0, 0), (0.99, 1)], ids=["shallow", "deep"])
def test_l1_reorg_causes_a_rewind_only_if_it_orphans_an_origin(draw, count):
    assert len(rewinds(simulate(FaultPlan(5.0, faults.L1_REORG, LEADER, "", 3.0, draw)))) == count


@pytest.mark.extended
def test_execution_mode_withholds_flashblocks_while_it_lasts():
    run = simulate(FaultPlan(4.0, faults.EXECUTION_MODE, LEADER, "", 3.0, 0.0))
    last_index = {event.number: event.index for event in run.history if isinstance(event, FlashblockSeen)}
    assert (last_index[6], last_index[9], run.leaders) == (0, 4, 1)


@pytest.mark.extended
def test_recover_mode_leaves_out_the_pool_while_it_lasts():
    run = simulate(FaultPlan(4.2, faults.RECOVER_MODE, LEADER, "", 3.0, 0.0))
    empty = {event.number for event in run.history if isinstance(event, ObservedBlock) and event.deposits_only}
    assert {6, 7, 8} <= empty and 9 not in empty and run.leaders == 1


def lie_about_receipts(builder, frame):
    if not builder.publishes_wrong_roots or not isinstance(frame, FlashblockFrame):
        return frame
    flashblock = decode_body(frame.body)
    receipts = {key: replace(receipt, status=0) for key, receipt in flashblock.metadata.receipts.items()}
    diff = replace(flashblock.diff, receipts_root=flashblock.diff.receipts_root[::-1])
    flashblock = replace(flashblock, diff=diff, metadata=replace(flashblock.metadata, receipts=receipts))
    return build_frame(flashblock, encode_body(flashblock), frame.parent_hash)


@pytest.mark.extended
def test_wrong_results_are_rewound_and_the_checker_fails_a_conductor_that_seals_them(monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.simulation.execution._CorruptibleBuilder._corrupt", lie_about_receipts)
    fault = FaultPlan(4.2, faults.WRONG_ROOTS, LEADER, "", 3.0, 0.0)
    assert len(rewinds(simulate(fault))) == 1
    monkeypatch.setattr("flashblocks.conductor.sealing.has_same_results", lambda first, second: True)
    with pytest.raises(AssertionError, match=CHANGED_RESULT):
        simulate(fault)


@pytest.mark.release
def test_builder_without_peers_need_not_repair_an_old_block():
    cluster = Selection().create_cluster(14700000278)
    assert str(cluster.schedule[0]).split()[2:4] == ["bad-sector", "leader/builder"]
    assert not cluster.run().report.violations
