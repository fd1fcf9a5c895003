"""Seeds whose faults are not fixed yet. Both are among upstream's programs, with resets of 7 s."""

import pytest

from flashblocks.cli.main import main


@pytest.mark.release
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="accepted transactions are neither included nor dropped")
def test_transactions_are_included_after_an_l1_reorg_during_a_failover():
    assert main(["drill", "simulate", "--seed", "11490400503"]) == 0


@pytest.mark.release
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="it serves a discarded block as the latest")
def test_rpc_node_that_restarts_during_a_rewind_serves_no_discarded_block():
    assert main(["drill", "simulate", "--seed", "11490400608"]) == 0
