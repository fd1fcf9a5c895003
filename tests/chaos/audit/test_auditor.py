"""Audit tests on a synthetic network: each injected fault produces its own finding and no other."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from flashblocks.chaos.audit.auditor import (
    FINDING_CONTEXT_S,
    Audit,
    CheckedBlock,
    Finding,
)
from flashblocks.chaos.audit.html_report import RULE_DESCRIPTIONS, render_audit_report
from flashblocks.chaos.checking.checker import (
    CAME_LATER,
    DUPLICATE,
    EQUIVOCATION,
    FORK,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    REORDERED,
    UNREADABLE,
)
from flashblocks.chaos.checking.rolling import EVENTS_KEPT, EVENTS_MAX, MISSING_BLOCKS_MAX
from flashblocks.chaos.history import (
    ConnectionChanged,
    FlashblockSeen,
    MessageUnreadable,
    ObservedBlock,
    RecordingEnded,
)

BLOCKS = range(10, 16)
INDICES = 10
BLOCK_S = 2.0
SEALED_AFTER_S = 0.3

NetworkEvents = list[FlashblockSeen | tuple[float, ObservedBlock]]


def seen(number: int, index: int) -> FlashblockSeen:
    parent = f"h{number - 1}.{INDICES - 1}" if index == 0 else None
    transactions = (f"t{number}.{index}.a", f"t{number}.{index}.b")
    at = number * BLOCK_S + index * BLOCK_S / INDICES
    return FlashblockSeen(at, "net", number, index, f"id{number}", parent, f"h{number}.{index}", transactions)


def sealed(number: int) -> tuple[float, ObservedBlock]:
    hashes = f"h{number}.{INDICES - 1}", f"h{number - 1}.{INDICES - 1}"
    transactions = tuple(f"t{number}.{index}.{each}" for index in range(INDICES) for each in "ab")
    return (number + 1) * BLOCK_S + SEALED_AFTER_S, ObservedBlock("node", number, *hashes, transactions)


def network(change: Callable[[FlashblockSeen], list[FlashblockSeen]] = lambda event: [event]) -> NetworkEvents:
    flashblocks = [each for number in BLOCKS for index in range(INDICES) for each in change(seen(number, index))]
    return [*flashblocks, *(sealed(number) for number in BLOCKS)]


def run_audit(events: NetworkEvents, *, hashes: bool = True) -> tuple[Audit, list[Finding | CheckedBlock]]:
    """Feed the events to a new audit in time order, and return the audit and its results."""
    audit = Audit("net", BLOCKS[0] * BLOCK_S - 1)
    audit.record(ConnectionChanged(audit.started_at, "net", True, resumes=False))
    results: list[Finding | CheckedBlock] = []
    for each in sorted(events, key=lambda each: each.at if isinstance(each, FlashblockSeen) else each[0]):
        if isinstance(each, FlashblockSeen):
            audit.record(each if hashes else replace(each, block_hash=""))
            results += audit.evaluate(each.at)
        else:
            audit.on_head(*each)
    return audit, results + audit.evaluate(BLOCKS[-1] * BLOCK_S + 10, final=True)


def replace_flashblock(
    number: int, index: int, *changed: FlashblockSeen
) -> Callable[[FlashblockSeen], list[FlashblockSeen]]:
    """Return a transform that replaces the flashblock at (number, index) with `changed`."""
    return lambda event: list(changed) if (event.number, event.index) == (number, index) else [event]


def replace_block(number: int, change: Callable[[ObservedBlock], ObservedBlock]) -> NetworkEvents:
    return [
        (each[0], change(each[1])) if not isinstance(each, FlashblockSeen) and each[1].number == number else each
        for each in network()
    ]


def without(*gone: str) -> Callable[[ObservedBlock], ObservedBlock]:
    return lambda block: replace(block, transactions=tuple(each for each in block.transactions if each not in gone))


def swapped(block: ObservedBlock) -> ObservedBlock:
    first, second, *rest = block.transactions
    return replace(block, transactions=(second, first, *rest))


LATE = replace(seen(12, 3), at=seen(12, 5).at + 0.01)
AGAIN = replace(seen(12, 3), at=seen(12, 3).at + 0.01)
FAULTS: dict[str, tuple[NetworkEvents, set[str]]] = {
    "nothing": (network(), set()),
    "an index is missing": (network(replace_flashblock(12, 3)), {GAP}),
    "the end of a block is missing": (network(replace_flashblock(12, INDICES - 1)), {GAP}),
    "a whole block is missing": (network(lambda event: [] if event.number == 12 else [event]), {GAP}),
    "a deposit-only fork activation block": (
        [
            (each[0], replace(each[1], deposits_only=True))
            if not isinstance(each, FlashblockSeen) and each[1].number == 12
            else each
            for each in network(lambda event: [] if event.number == 12 else [event])
        ],
        set(),
    ),
    "out of order": (network(replace_flashblock(12, 3, LATE)), {GAP}),
    "again": (network(replace_flashblock(12, 3, seen(12, 3), AGAIN)), {DUPLICATE}),
    "duplicate with different contents": (
        network(replace_flashblock(12, 3, seen(12, 3), replace(AGAIN, payload_id="other"))),
        {DUPLICATE, EQUIVOCATION},
    ),
    "a transaction is not in the block": (
        replace_block(12, without("t12.3.a")),
        {LOST_TRANSACTION, LOST_FLASHBLOCK},
    ),
    "a transaction is in the next block": (
        [
            (each[0], replace(each[1], transactions=("t12.3.a", *each[1].transactions)))
            if not isinstance(each, FlashblockSeen) and each[1].number == 13
            else each
            for each in replace_block(12, without("t12.3.a"))
        ],
        {LOST_TRANSACTION, LOST_FLASHBLOCK, CAME_LATER},
    ),
    "reordered transactions": (replace_block(12, swapped), {REORDERED}),
    "a sealed block is replaced": (
        [*network(), (sealed(12)[0] + 0.2, replace(sealed(12)[1], block_hash="other", parent_hash="h11.9"))],
        {FORK},
    ),
}


@pytest.mark.parametrize("hashes", [True, False], ids=["flashblocks", "subblocks"])
@pytest.mark.parametrize("fault", FAULTS)
def test_each_fault_produces_only_its_own_finding(fault: str, hashes: bool) -> None:
    what, rules = FAULTS[fault]
    audit, results = run_audit(what, hashes=hashes)
    findings = [each for each in results if isinstance(each, Finding)]
    assert {finding.rule for finding in findings} == rules, findings
    assert set(audit.stats(99.0).found) == rules <= set(RULE_DESCRIPTIONS)
    blocks = [each.number for each in results if isinstance(each, CheckedBlock)]
    streamed = {each.number for each in what if isinstance(each, FlashblockSeen)}
    assert blocks == [number for number in BLOCKS if number in streamed]
    text = render_audit_report(audit, "http://node", 99.0)
    assert text.count('class="badge fail"') == len(rules) == text.count("stream around the latest violation")
    assert "finding" not in text


def test_stats_match_the_input() -> None:
    stats = run_audit(network())[0].stats(99.0)
    transactions = len(BLOCKS) * (INDICES * 2 - 1)  # the first is a deposit
    assert (stats.blocks, stats.flashblocks, stats.transactions) == (6, 60, transactions)
    assert (stats.interval.p50, stats.interval.most) == (pytest.approx(200, rel=0.02), 200)
    assert stats.interval.deviation == 0
    # Measured from index 0: the block time plus the delay until the seal.
    assert stats.until_sealed.most == pytest.approx(2300)
    broken = run_audit(FAULTS["a transaction is in the next block"][0])[0].stats(99.0)
    assert (broken.not_in_block, broken.came_later, broken.moved) == (1, 1, 0)
    assert broken.broken_percent == pytest.approx(100 / transactions)


def test_flashblocks_missed_while_disconnected_are_not_findings() -> None:
    audit = Audit("net", 0.0)
    audit.record(ConnectionChanged(19.0, "net", True, resumes=False))
    for index in range(3):
        audit.record(seen(10, index))
    audit.record(ConnectionChanged(20.5, "net", False, resumes=False))
    audit.record(ConnectionChanged(23.1, "net", True, resumes=False))
    for index in range(6):  # the open block is replayed on connect
        audit.record(replace(seen(11, index), at=23.2))
    audit.record(seen(11, 6))
    for number in (10, 11):
        audit.on_head(*sealed(number))
    assert [type(each) for each in audit.evaluate(30.0, final=True)] == [CheckedBlock, CheckedBlock]
    stats = audit.stats(30.0)
    assert (stats.connections, stats.interval.count, stats.interval.most) == (2, 2, pytest.approx(200))


@pytest.mark.extended
def test_rpc_outage_bounds_memory_and_audit_catches_up() -> None:
    audit = Audit("net", 0.0)
    audit.record(ConnectionChanged(0.0, "net", True, resumes=False))
    # No flashblocks were seen, so no blocks are needed.
    assert audit.checker.missing_blocks(-1) == audit.checker.missing_blocks(5) == []
    last = EVENTS_MAX // INDICES + 100
    for number in range(last + 1):
        for index in range(INDICES):
            audit.record(seen(number, index))
    audit.record(RecordingEnded(9999.0))
    audit.evaluate(9999.0)
    assert audit.stats(0.0).unjudged == (last + 1) * INDICES
    assert len(audit.checker.missing_blocks(last)) == MISSING_BLOCKS_MAX
    results: list[Finding | CheckedBlock] = []
    while wanted := audit.checker.missing_blocks(last):
        for number in wanted:
            audit.record(sealed(number)[1])
        results += audit.evaluate(9999.0)
    assert {type(each) for each in results} == {CheckedBlock}
    stats = audit.stats(0.0)
    assert EVENTS_MAX - 2 * INDICES - MISSING_BLOCKS_MAX < stats.flashblocks <= EVENTS_MAX
    assert (stats.flashblocks + stats.unjudged, stats.verdict) == ((last + 1) * INDICES, "inconclusive")


@pytest.mark.extended
def test_long_audit_keeps_only_counts_and_recent_findings() -> None:
    audit = Audit("net", 0.0)
    audit.record(ConnectionChanged(0.0, "net", True, resumes=False))
    for number in range(2_000):
        for index in (0, 2):
            audit.record(seen(number, index))
        audit.on_head(*sealed(number))
        audit.evaluate(seen(number, 2).at)
    audit.record(MessageUnreadable(8_000.0, "net", "noise"))
    audit.evaluate(8_000.0)
    assert audit.stats(8_000.0).found[GAP] >= 1_900
    assert audit.stats(8_000.0).found[UNREADABLE] == 1
    assert len(render_audit_report(audit, "http://node", 8_000.0)) < 300_000
    kept = [event for events in audit.context_by_rule.values() for event in events]
    assert len(kept) < 2 * FINDING_CONTEXT_S / BLOCK_S * 2 + 10
    assert len(audit.checker._blocks) <= EVENTS_KEPT and len(audit.checker._reported) <= 2 * EVENTS_KEPT
