"""The quorum check and the wait between the steps of an operation."""

import re

import pytest

from flashblocks.actors.operations.health import quorum_risk


@pytest.mark.parametrize(
    ("voters", "available", "stopping", "reason"),
    [
        ("abc", "abc", "a", ""),
        ("abcde", "abcd", "a", ""),
        ("abc", "ab", "c", ""),
        ("abc", "abcx", "x", ""),
        ("abc", "abx", "a", "stopping a would cost the quorum: .* needs 2 of its 3 .* have 1; first bring back c"),
        ("abcd", "abc", "a", "stopping a .* needs 3 of its 4 voters, and would have 2; first bring back d"),
        ("ab", "ab", "a", "stopping a would cost the quorum: .*; run at least 3 groups"),
        ("abc", "a", "", "there is no quorum: .*; first bring back b, c"),
    ],
)
def test_quorum_risk_counts_only_available_voters(voters, available, stopping, reason):
    assert re.fullmatch(reason, quorum_risk(set(voters), set(available), set(stopping)))
