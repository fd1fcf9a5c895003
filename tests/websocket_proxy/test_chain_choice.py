"""The chain that a proxy without a genesis follows."""

from flashblocks.websocket_proxy.chain_choice import MAJORITY_WAIT_S, ChainChoice
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity

OWN = ChainIdentity("901", "0x11", "aa")
CREATED_ANEW = ChainIdentity("901", "0x22", "bb")
FOREIGN = ChainIdentity("902", "0x33", "cc")
URLS = "abc"


def connect(choice, url, chain, now=0.0):
    choice.on_named(url, chain, URLS, now)
    return choice.accepts(url)


def test_foreign_upstream_that_connects_first_is_not_followed():
    choice = ChainChoice()
    assert [connect(choice, *each) for each in zip(URLS, (FOREIGN, OWN, OWN), strict=True)] == [False, False, True]
    assert [choice.accepts(url) for url in URLS] == [False, True, True]


def test_single_reachable_upstream_is_followed_until_a_majority_names_another_chain():
    choice = ChainChoice()
    assert not connect(choice, "a", FOREIGN)
    assert connect(choice, "a", FOREIGN, MAJORITY_WAIT_S)
    assert [connect(choice, url, OWN, 60.0) for url in "bc"] == [False, True]
    assert not choice.accepts("a")


def test_majority_can_name_a_new_genesis_but_not_another_chain_id():
    choice = ChainChoice()
    for chain, expected in ((OWN, OWN), (FOREIGN, OWN), (CREATED_ANEW, CREATED_ANEW)):
        for url in URLS:
            connect(choice, url, chain)
        assert choice.chain == expected


def test_upstream_that_names_no_chain_is_accepted_at_once():
    assert connect(ChainChoice(), "a", UNKNOWN_CHAIN)


def test_half_of_the_upstreams_neither_end_the_wait_nor_change_the_choice():
    first, other = ChainIdentity(901, b"\1" * 32), ChainIdentity(901, b"\2" * 32)
    choice = ChainChoice()
    choice.on_named("b", first, ["a", "b"], 100.0)
    assert not choice.accepts("b")
    choice.on_named("b", first, ["a", "b"], 100.0 + MAJORITY_WAIT_S)
    choice.on_named("a", other, ["a", "b"], 200.0)
    assert (choice.accepts("a"), choice.accepts("b")) == (False, True)
