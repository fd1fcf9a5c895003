"""Seeds whose faults are not fixed yet."""

import pytest

from flashblocks.cli.main import main


@pytest.mark.release
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the builder is at block 0 when the others are at 160")
def test_builder_of_a_pruned_chain_recovers_from_a_bad_sector():
    assert main(["drill", "simulate", "--seed", "68131500170"]) == 0
