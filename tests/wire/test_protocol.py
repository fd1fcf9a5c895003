"""Negotiation of the protocol version."""

import pytest

from flashblocks.wire.protocol import IncompatibleProtocol, VersionRange, cluster_version, negotiate


def test_adjacent_releases_use_the_older_version():
    old = VersionRange(1, 2)
    new = VersionRange(2, 3)
    assert negotiate(old, "peer", new) == negotiate(new, "peer", old) == 2
    assert negotiate(new, "peer", new) == 3
    assert cluster_version([new, old, new]) == 2


@pytest.mark.parametrize(("peer", "text"), [(VersionRange(1, 1), "1"), (VersionRange(4, 5), "4 to 5")])
def test_incompatible_peer_is_rejected_with_both_versions(peer, text):
    with pytest.raises(IncompatibleProtocol, match=f"sequencer-1 speaks protocol version {text}, but .* 2 to 3;"):
        negotiate(peer, "sequencer-1", VersionRange(2, 3))
