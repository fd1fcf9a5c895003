"""Under random uncommitted, committed, corrupt and repeated flashblocks, the follower keeps a valid prefix."""

import random
from functools import lru_cache

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.wire.flashblock import Flashblock
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
LENGTH = 5


@lru_cache(maxsize=1)
def streams() -> list[list[Flashblock]]:
    """Return three streams with the same payload id and index 0. The second diverges from the first after index 2."""
    common = [[FORGE.transfer(0, 0)], [FORGE.transfer(0, 1)]]
    tails = [
        [[FORGE.transfer(1, 0)], [FORGE.transfer(1, 1)]],
        [[FORGE.transfer(2, 0)], []],
    ]
    variants = [FORGE.flashblocks(FORGE.block.header, FORGE.state, [*common, *tail]) for tail in tails]
    other = [[FORGE.transfer(3, nonce)] for nonce in range(LENGTH - 1)]
    variants.append(FORGE.flashblocks(FORGE.block.header, FORGE.state, other))
    return variants


streams()  # the EVM raises the recursion limit on first use, which Hypothesis rejects inside a test


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32))
def test_followed_block_is_always_a_valid_prefix_and_keeps_committed_flashblocks(seed: int) -> None:
    rng = random.Random(seed)
    executor = FlashblockExecutor(FORGE.chain())
    payload_id = streams()[0][0].payload_id
    committed_stream = rng.choice(streams())  # the committed flashblocks, in order
    committed = 0
    for _ in range(25):
        before = snapshot(executor, payload_id)
        if rng.random() < 0.3 and committed < LENGTH:
            result = executor.apply(committed_stream[committed], committed=True)
            if result.status in ("VALID", "DUPLICATE"):
                committed += 1
            else:
                assert result.status == "GAP" and result.expected_index <= committed
        else:
            flashblock = rng.choice(rng.choice(streams()))
            if rng.random() < 0.3:
                flashblock = corrupt(flashblock, rng)
            result = executor.apply(flashblock)
        if result.status not in ("VALID", "DUPLICATE"):
            assert snapshot(executor, payload_id) == before, "a rejection changes nothing"
        followed = executor.followed_block(payload_id)
        if followed is None:
            continue
        for index, step in enumerate(followed.steps):
            assert step.flashblock.index == index
            assert step.assembled.header.hash == step.flashblock.diff.block_hash
            assert step.assembled.state.root == step.flashblock.diff.state_root
        kept = followed.flashblocks()[:committed]
        assert kept == committed_stream[: len(kept)] and len(kept) == committed
        assert followed.committed_index == committed - 1
        total = sum(len(each.diff.transactions) for each in followed.flashblocks())
        assert followed.copy_open_block().transaction_count == total


def snapshot(executor: FlashblockExecutor, payload_id: bytes) -> list[bytes]:
    followed = executor.followed_block(payload_id)
    return [] if followed is None else [each.diff.block_hash for each in followed.flashblocks()]


def corrupt(flashblock: Flashblock, rng: random.Random) -> Flashblock:
    diff = flashblock.diff
    changes = [
        {"gas_used": diff.gas_used + 1},
        {"state_root": bytes(32)},
        {"block_hash": bytes(32)},
        {"transactions": (*diff.transactions, FORGE.transfer(5, 7))},
        {"transactions": diff.transactions[1:]},
    ]
    fields = rng.choice(changes if diff.transactions else changes[:4])
    return msgspec.structs.replace(flashblock, diff=msgspec.structs.replace(diff, **fields))
