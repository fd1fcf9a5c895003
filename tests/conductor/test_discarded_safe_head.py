"""Which safe heads show that derivation from L1 restores a block that a rewind discarded."""

import pytest

from flashblocks.conductor.events import OpNodeStatus
from flashblocks.conductor.reorgs import ORPHANED_ORIGIN_REASON, has_derived_discarded_block
from flashblocks.replicated_state.commands import Accepted, Rewind
from tests.conductor.chain_builder import NODE, ChainBuilder


@pytest.mark.parametrize("exception", [None, "kept", "never sealed", "sealed again", "our op-node", "L1 reorg"])
def test_only_a_block_that_is_still_discarded_and_still_on_l1_is_restored(exception):
    chain = ChainBuilder()
    chain.add_blocks(2)
    kept = chain.state_machine.head
    chain.add_blocks(1)
    number, block_hash = {"kept": kept, "never sealed": (3, b"\x99" * 32)}.get(exception, chain.state_machine.head)
    chain.epoch += 1
    reason = ORPHANED_ORIGIN_REASON if exception == "L1 reorg" else "test"
    assert chain.state_machine.apply(Rewind(chain.epoch, NODE, *kept, reason))[0] == Accepted()
    if exception == "sealed again":
        chain.add_blocks(1)
    status = OpNodeStatus(
        head_number=number,
        head_hash=block_hash,
        head_timestamp=0,
        safe_number=number,
        safe_hash=block_hash,
        safe_timestamp=0,
        peers=None,
        active=True,
        is_upstream=exception != "our op-node",
    )
    assert has_derived_discarded_block(status, chain.state_machine.state) is (exception is None)
