from flashblocks.conductor.health import Readiness
from flashblocks.conductor.successors import (
    PeerReport,
    Successor,
    Voter,
    format_fork_schedule,
    rank_successors,
)


def report(node: str, readiness: Readiness, head: int = 10, paused: bool = False, at: float = 0.0) -> PeerReport:
    return PeerReport(node=node, readiness=readiness, head_number=head, paused=paused, received_at=at)


def voter(node: str, connected: bool = True, lag: int | None = 0) -> Voter:
    return Voter(node=node, connected=connected, lag_entries=lag)


def test_peer_that_has_not_followed_a_rewind_is_no_better_than_one_that_is_behind() -> None:
    reports = [report("a", Readiness.READY, head=17), report("b", Readiness.BEHIND, head=11)]
    ranked = rank_successors([voter("a"), voter("b")], reports, discarded_above=11)
    assert [(each.node, each.readiness) for each in ranked] == [("b", Readiness.BEHIND), ("a", Readiness.BEHIND)]


def test_ranks_by_readiness_then_head_then_lag() -> None:
    voters = [voter(name) for name in "abcd"] + [voter("e", lag=3), voter("f", lag=1)]
    reports = [
        report("a", Readiness.UNABLE),
        report("b", Readiness.WITHOUT_BUILDER),
        report("c", Readiness.READY, head=9),
        report("d", Readiness.READY, head=11),
        report("e", Readiness.READY),
        report("f", Readiness.READY),
    ]
    assert [one.node for one in rank_successors(voters, reports)] == ["d", "f", "e", "c", "b", "a"]


def test_peer_whose_link_was_slow_ranks_below_the_peers_that_can_build() -> None:
    reports = [
        report("a", Readiness.BEHIND),
        report("c", Readiness.WITHOUT_BUILDER, head=11),
        report("d", Readiness.READY, head=11),
        report("e", Readiness.WITHOUT_BUILDER),
    ]
    ranked = rank_successors(map(voter, "abcde"), reports, slow_links={"a", "c", "d"})
    assert [peer.node for peer in ranked] == ["e", "d", "c", "b", "a"]
    assert [peer.readiness for peer in ranked[1:]] == [*[Readiness.UNKNOWN] * 3, Readiness.BEHIND]


def test_disconnected_voter_is_not_a_successor() -> None:
    assert rank_successors([voter("a", connected=False)], [report("a", Readiness.READY)]) == []


def test_fork_schedule_ignores_key_order_and_unset_forks() -> None:
    ours = {"block_time": 2, "karst_time": 7, "jovian_time": 0, "genesis": {"l2_time": 1}}
    upstreams = {"jovian_time": 0, "karst_time": 7, "interop_time": None}
    assert format_fork_schedule(ours) == format_fork_schedule(upstreams) == "jovian 0, karst 7"


def test_missing_report_gives_unknown_readiness() -> None:
    ranked = rank_successors([voter("a")], [])
    assert ranked == [Successor("a", Readiness.UNKNOWN, -1, 0)]


def test_paused_conductor_is_unable_to_lead() -> None:
    assert rank_successors([voter("a")], [report("a", Readiness.READY, paused=True)])[0].readiness is Readiness.UNABLE
