"""Property tests: under any delivery order, the pending state machine publishes each flashblock once and in order."""

from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.rpc_node.actions import RequestResendAction
from flashblocks.rpc_node.events import FlashblockEvent
from tests.rpc_node.harness import HEAD, PendingHarness, block_flashblocks


def valid_chain(blocks: int, indices: int) -> list[FlashblockEvent]:
    chain: list[FlashblockEvent] = []
    parent = HEAD.hash
    for number in range(101, 101 + blocks):
        chain += block_flashblocks(indices, number, parent)
        parent = chain[-1].block_hash
    return chain


@given(
    blocks=st.integers(1, 4),
    indices=st.integers(1, 5),
    disorder=st.lists(st.tuples(st.integers(0, 19), st.sampled_from(["deliver", "answer", "wait"])), max_size=60),
)
@settings(max_examples=100, deadline=None)
def test_any_delivery_order_publishes_each_flashblock_once_in_order(
    blocks: int, indices: int, disorder: list[tuple[int, str]]
) -> None:
    """Despite loss, duplicates and reordering, every flashblock is eventually published, once and in order."""
    chain = valid_chain(blocks, indices)
    harness = PendingHarness()
    for position, what in disorder:
        if what == "deliver":
            harness.stream(chain[position % len(chain)])
        elif what == "wait":
            harness.wait(0.05)
        else:
            requests = [action for action in harness.log if isinstance(action, RequestResendAction)]
            if requests:
                harness.stream(*[a for a in chain if (a.number, a.index) >= (requests[-1].number, requests[-1].index)])
        assert harness.appended == sorted(set(harness.appended))
    harness.stream(*chain)
    assert harness.appended == [(arrival.number, arrival.index) for arrival in chain]
    assert not harness.invalidated
    assert harness.machine.view(harness.now).source == "flashblocks"


@given(cut=st.integers(0, 9), sealed_first=st.booleans(), drop=st.sets(st.integers(0, 9)))
@settings(max_examples=80, deadline=None)
def test_divergence_is_reported_iff_preconfirmed_is_not_a_prefix_of_sealed(
    cut: int, sealed_first: bool, drop: set[int]
) -> None:
    """A divergence is reported if and only if the preconfirmed transactions are not a prefix of the sealed ones."""
    harness = PendingHarness()
    flashblocks = block_flashblocks(10)
    if not sealed_first:
        harness.stream(*flashblocks[: cut + 1])
    sealed = sum((f.transactions for f in flashblocks if f.index not in drop), ())
    harness.import_canonical_block(101, HEAD.hash, sealed, "sealed")
    preconfirmed = sum((f.transactions for f in flashblocks[: cut + 1]), ()) if not sealed_first else ()
    kept = preconfirmed == sealed[: len(preconfirmed)]
    assert [invalidation.divergent for invalidation in harness.invalidated] == ([] if kept else [True])
    if not kept:
        assert set(harness.invalidated[0].lost) == set(preconfirmed) - set(sealed)
