"""A result says how many preconfirmed transactions each failover found unsealed, and what became of them."""

import msgspec
import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.checking.stakes import Stake
from flashblocks.chaos.history import (
    FaultInjected,
    FlashblockSeen,
    LeaderObserved,
    ObservedBlock,
    RewindAnnounced,
    SealAnnounced,
)
from flashblocks.chaos.reports.summary import format_result
from tests.chaos.histories import chain, drill_started, failover, stream

LEADER = "sequencer-0/conductor"


def with_changes(history, kind, **changes):
    return [msgspec.structs.replace(each, **changes) if isinstance(each, kind) else each for each in history]


def between_blocks(*events):
    """Return a history whose epoch changes between the blocks 1 and 2."""
    streamed = [*stream(100.0, range(1, 2), 1, LEADER), *events, *stream(102.0, range(2, 3), 2, LEADER)]
    return [drill_started(count=0, tps=0), *streamed, *chain(range(1, 3))]


def test_the_open_blocks_transactions_are_at_stake_but_not_its_deposit():
    result = evaluate(failover())
    assert result.stakes == [Stake(epoch=2, block=2, unsealed=5, kept=5, broken=0)]
    assert "\nat stake: 5 preconfirmed transactions were unsealed at the failover; all kept\n" in format_result(result)


def test_a_lost_transaction_is_not_kept():
    def lose(block):
        return msgspec.structs.replace(block, transactions=tuple(each for each in block.transactions if each != "t2.3"))

    result = evaluate([lose(each) if isinstance(each, ObservedBlock) else each for each in failover()])
    assert result.stakes == [Stake(epoch=2, block=2, unsealed=5, kept=4, broken=1)]
    assert "at the failover; 4 kept, 1 NOT kept\n" in format_result(result)


def test_a_block_that_was_not_read_is_not_called_kept():
    result = evaluate([each for each in failover() if not isinstance(each, ObservedBlock)])
    assert "at the failover; 5 not checked\n" in format_result(result)


@pytest.mark.parametrize(("sealing_epoch", "unsealed"), [(1, 0), (2, 9)])
def test_a_complete_block_is_at_stake_unless_the_old_leader_has_sealed_it(sealing_epoch, unsealed):
    seals = [SealAnnounced(101.9, LEADER, epoch, 1) for epoch in range(sealing_epoch, 3)]
    assert [each.unsealed for each in evaluate(between_blocks(*seals)).stakes] == [unsealed]


def test_a_history_without_seals_claims_no_stake_between_blocks():
    assert [each.unsealed for each in evaluate(between_blocks()).stakes] == [0]


def test_without_a_stake_the_report_says_so_and_the_verdict_stays():
    result = evaluate(between_blocks(SealAnnounced(101.9, LEADER, 1, 1)))
    assert (result.verdict, result.warnings, result.doubts) == ("pass", [], [])
    lines = [line for line in format_result(result).splitlines() if "stake" in line]
    assert lines == ["nothing was at stake: no preconfirmed transaction was unsealed at the failover"]


def test_a_rewinds_epoch_is_no_failover():
    result = evaluate(between_blocks(RewindAnnounced(101.9, "proxy-0 frames", 2, 1)))
    assert result.stakes == []
    assert "nothing was at stake: subscribers saw no failover" in format_result(result)


@pytest.mark.parametrize("is_built_again", [False, True])
def test_a_revert_hides_neither_the_stake_of_an_earlier_failover_nor_its_loss(is_built_again):
    before = stream(100.0, range(1, 3), 1, LEADER, silent=(103.1, 103.45))
    if is_built_again:
        before = [*before, *with_changes(stream(104.0, range(2, 3), 2, LEADER), FlashblockSeen, block_hash="other")]
    rewinds = [RewindAnnounced(106.5, source, 3, 1) for source in ("proxy-0 text", "proxy-0 frames")]
    after = stream(107.0, range(2, 4), 3, LEADER)
    result = evaluate([drill_started(count=0, tps=0), *before, *rewinds, *after, *chain(range(1, 4))])
    assert result.stakes == [Stake(epoch=2, block=2, unsealed=5, kept=0 if is_built_again else 5, broken=0)]
    assert result.verdict == ("fail" if is_built_again else "pass")


def test_each_failover_has_its_own_figure():
    history = [*between_blocks(SealAnnounced(101.9, LEADER, 1, 1)), *stream(104.0, range(3, 4), 5, LEADER)]
    text = format_result(evaluate([*history, *chain(range(3, 4))]))
    assert "9 preconfirmed transactions were unsealed in 2 failovers; all kept\n  in each failover: 0, 9\n" in text


@pytest.mark.parametrize("epoch", [0, 1], ids=["another stack", "an override"])
def test_without_a_new_epoch_the_stake_is_that_at_the_fault(epoch):
    history = with_changes(with_changes(failover(), FlashblockSeen, epoch=epoch), LeaderObserved, epoch=epoch)
    assert evaluate(history).stakes == [Stake(epoch=0, block=2, unsealed=5, kept=5, broken=0)]
    assert evaluate(with_changes(history, LeaderObserved, group="sequencer-0")).stakes == []


def test_a_fault_that_causes_no_failover_has_no_stake():
    fault = FaultInjected(101.0, 1, "kill", "builder", "sequencer-1", 1)
    assert evaluate([drill_started(), fault, *stream(100.0, range(1, 3), 1, LEADER)]).stakes == []
