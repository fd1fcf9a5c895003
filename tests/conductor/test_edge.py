"""The comparison of a group's probes with those of its peers."""

import pytest

from flashblocks.conductor.edge import CONNECT_S_MAX, PROBE_S, EdgeCut, EdgePort, EdgeReach, Probe

TOTAL = EdgeCut(EdgePort.STREAM, True, ("b", "c"))


class Rounds:
    def __init__(self, count=2):
        self.now = 0.0
        self.reach = EdgeReach()
        self.reach.set_peers("bc")
        self.run((count, 2, 2))

    def run(self, *rounds, took_s=PROBE_S, stall_s=0.0):
        """Record the counts of this group, b and c for each round, and return the cut after each."""
        cuts = []
        for own, *peers in rounds:
            self.now += max(took_s, PROBE_S)
            self.reach.on_probe(self.now, None if own is None else Probe(EdgePort.STREAM, own), took_s, stall_s)
            for node in self.reach.peers_to_probe:
                self.reach.on_peer_probe(self.now + 0.01, node, peers["bc".index(node)], self.now)
            cuts.append(self.reach.cut)
        return cuts


def test_two_unanswered_probes_prove_a_cut():
    assert Rounds().run((0, 2, 2), (0, 2, 2)) == [None, TOTAL]


def test_closed_links_get_as_long_to_reconnect():
    assert Rounds().run(*[(0, 2, 2)] * 3, took_s=0.0) == [None, None, TOTAL]


def test_starved_host_gets_more_time():
    assert Rounds().run(*[(0, 2, 2)] * 3, stall_s=PROBE_S) == [None, None, TOTAL]


def test_partial_cut_names_only_the_peers_that_count_more():
    assert Rounds().run((1, 1, 2), (1, 1, 2))[-1] == EdgeCut(EdgePort.STREAM, False, ("c",))


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param([(0, 0, 0)] * 4, id="the edge is down"),
        pytest.param([(1, 1, 1)] * 4, id="one proxy is down"),
        pytest.param([(0, 2, 2), (0, 0, 0), (0, 0, 0)], id="the peers lose the edge a moment later"),
        pytest.param([(0, None, None), (0, 2, 2), (2, 2, 2)], id="the edge returns to the peers first"),
        pytest.param([(0, 2, 2), (2, 2, 2)] * 3, id="single probes fail"),
        pytest.param([(0, None, None)] * 4, id="the peers have no result"),
        pytest.param([(0, 2, 2), (None, 2, 2)] * 3, id="the builder is too busy to respond"),
    ],
)
def test_proves_no_cut(rounds):
    assert not any(Rounds().run(*rounds))


@pytest.mark.parametrize("counts", [(2, 2, 2), (0, 0, 0), (0, None, None), (None, 2, 2)])
def test_cut_ends_with_its_evidence(counts):
    assert Rounds().run((0, 2, 2), (0, 2, 2), counts) == [None, TOTAL, None]


def test_cut_ends_when_the_better_peers_leave():
    rounds = Rounds()
    assert rounds.run((0, 2, 0), (0, 2, 0))[-1]
    rounds.reach.set_peers("c")
    assert rounds.reach.cut is None


def test_peers_are_not_probed_while_the_edge_stays_down():
    rounds = Rounds()
    rounds.run((0, 0, 0), (0, 0, 0))
    assert rounds.reach.peers_to_probe == []


def test_group_that_was_never_reached_is_cut_off_once_the_edge_had_time_to_connect():
    rounds = Rounds(count=0)
    for node in "bc":
        rounds.reach.on_peer_report(rounds.now, node, 2)
    assert not any(rounds.run(*[(0, 2, 2)] * int(CONNECT_S_MAX / PROBE_S)))
    assert rounds.run((0, 2, 2)) == [TOTAL]
