"""Which blocks an rpc-node gives up only for a rewind."""

import pytest

from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.protected_blocks import ClientChain, ProtectedBlocks
from flashblocks.wire.frames import SealedFrame
from tests.rpc_node.harness import fake_hash

CLIENTS = "abcdef"


def block(number, branch=""):
    return BlockRef(number, fake_hash(f"{number}{branch}"))


def announced(number, branch="", epoch=1):
    return SealedFrame(number, block(number, branch).hash, epoch)


def protected_after(heads, committed, clients=CLIENTS):
    protected = ProtectedBlocks(0, lambda number: block(number).hash if number <= 10 else None)
    for client, head in zip(clients, heads, strict=False):
        protected.on_client_head(client, head, committed, clients)
    return protected


@pytest.mark.parametrize(
    ("heads", "committed", "number"),
    [
        pytest.param([block(10), block(9), block(8)], announced(10), 8, id="two groups have it"),
        pytest.param([block(10), block(10), block(4), block(4)], announced(10), 4, id="an override"),
        pytest.param([block(10), block(10), block(10, "x")], announced(10), 0, id="a client on another branch"),
        pytest.param([block(10)] * 6, announced(7), 7, id="above the committed head"),
        pytest.param([block(10)] * 6, announced(7, "x"), 0, id="a discarded branch"),
        pytest.param([block(10)] * 6, announced(10, epoch=0), 0, id="a stream without epochs"),
        pytest.param([block(10)] * 6, None, 0, id="no stream"),
    ],
)
def test_a_block_is_protected_once_it_is_announced_and_has_left_its_group(heads, committed, number):
    assert protected_after(heads, committed).number == number


def test_both_clients_of_a_single_group_suffice():
    assert protected_after([block(10)], announced(10), "ab").number == 0
    assert protected_after([block(10)] * 2, announced(10), "ab").number == 10


def test_agreement_with_replaced_blocks_does_not_count_for_their_replacements():
    branch = ""
    protected = ProtectedBlocks(0, lambda number: block(number, branch).hash)
    for client in "ab":
        protected.on_client_head(client, block(10), announced(10), CLIENTS)
    branch = "x"
    protected.on_client_head("c", block(10, "x"), announced(10, "x"), CLIENTS)
    assert protected.number == 0


def test_contradiction_lasts_until_the_clients_have_the_block_or_a_rewind_releases_it():
    protected = protected_after([block(8)] * 3, announced(10))
    assert not protected.compare("a", block(9, "x"))
    for client in "abcd":
        assert not protected.is_contradicted(CLIENTS)
        assert protected.compare(client, block(8, "x"))
    protected.compare("a", block(7))
    protected.on_rewind(8)
    assert protected.is_contradicted(CLIENTS)
    protected.compare("a", block(8))
    assert protected.contradicting == set("bcd")
    protected.on_rewind(7)
    assert not protected.contradicting and not protected.compare("b", block(8, "x"))


def compare_chains(protected, chains, committed):
    """Compare chains that are given as the head's number and the number of the last block that is the local one."""

    def block_at(client, number):
        head, common = chains[client]
        return None if number > head else block(number, "" if number <= common else "x")

    heights = {each: (head, *protected.heights_to_compare(each, committed)) for each, (head, _) in chains.items()}
    found = {each: ClientChain(*(block_at(each, number) for number in heights[each])) for each in chains}
    protected.on_client_chains(found, committed)


@pytest.mark.parametrize(
    ("chains", "number", "is_reported"),
    [
        pytest.param({"a": (14, 5), "b": (14, 5)}, 5, False, id="a group that was behind"),
        pytest.param({"a": (14, 5), "b": (13, 5), "e": (10, 10)}, 5, False, id="beside a group that has stopped"),
        pytest.param({"a": (14, 5), "b": (14, 5), "e": (13, 13)}, 10, False, id="beside a group that goes on"),
        pytest.param({"a": (14, 0), "b": (14, 0)}, 10, True, id="a group that was behind and wiped"),
        pytest.param({"e": (14, 5), "f": (14, 5)}, 10, True, id="a group that has lost the blocks"),
        pytest.param({"g": (14, 5)}, 10, True, id="a client that has never agreed"),
        pytest.param(dict.fromkeys("abe", (14, 5)), 10, True, id="more than one group"),
        pytest.param({"a": (12, 5)}, 10, False, id="a stray client"),
    ],
)
def test_only_one_group_that_never_had_the_blocks_may_replace_them(chains, number, is_reported):
    protected = protected_after([block(5)] * 2 + [block(10)] * 4, announced(10))
    protected.on_client_head("e", block(0), announced(10), CLIENTS)
    compare_chains(protected, chains, block(14, "x"))
    assert (protected.number, protected.is_contradicted_by_stream) == (number, is_reported)


def test_clients_that_have_yet_to_follow_a_rewind_are_not_on_another_history():
    protected = ProtectedBlocks(10, lambda number: block(number).hash, {block(9, "discarded").hash}.__contains__)
    for branch, is_contradicted in ("discarded", False), ("unknown", True):
        for client in CLIENTS:
            protected.on_client_head(client, block(9, branch), announced(10), CLIENTS)
        assert protected.is_contradicted(CLIENTS) == is_contradicted
