"""The persistent trie against py-trie: roots, old versions, lazily loaded nodes and diffs."""

import random

import pytest
import rlp
from hypothesis import given, settings
from hypothesis import strategies as st
from trie import HexaryTrie

from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.rlp import encode_uint
from flashblocks.execution.state import trie
from flashblocks.execution.state.ordered_trie import OrderedTrie, ordered_root

# Few distinct digits make long shared prefixes, and so extensions, splits and collapses.
KEYS = st.text(alphabet="012f", min_size=8, max_size=8)
VALUES = st.one_of(st.none(), st.integers(1, 300), st.binary(min_size=1, max_size=40))


def reference_trie(content: dict[str, object]) -> HexaryTrie:
    tree = HexaryTrie({})
    for key, value in content.items():
        tree[bytes.fromhex(key)] = encode_uint(value) if isinstance(value, int) else value
    return tree


def merged(content: dict[str, object], changes: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in {**content, **changes}.items() if value is not None}


@pytest.mark.extended
@settings(max_examples=60)
@given(st.lists(st.dictionaries(KEYS, VALUES, max_size=12), max_size=6))
def test_batches_match_py_trie_and_old_roots_stay_valid(batches: list[dict[str, object]]) -> None:
    root: trie.Node | None = None
    content: dict[str, object] = {}
    history = []
    for batch in batches:
        root = trie.update(root, batch)  # type: ignore[arg-type]
        content = merged(content, batch)
        history.append((root, dict(content)))
    for node, expected in history:
        assert trie.root_hash(node) == reference_trie(expected).root_hash
        assert list(trie.items(node)) == sorted(expected.items())
        for key in expected:
            assert trie.get(node, key) == expected[key]
        assert trie.get(node, "33333333") is None


@settings(max_examples=50)
@given(
    st.dictionaries(KEYS, VALUES.filter(lambda v: v is not None), max_size=20),
    st.dictionaries(KEYS, VALUES, max_size=8),
)
def test_lazily_loaded_trie_updates_like_py_trie(content: dict[str, object], changes: dict[str, object]) -> None:
    tree = reference_trie(content)
    nodes = dict(tree.db)
    root = trie.update(trie.root_reference(tree.root_hash), changes, nodes.__getitem__)  # type: ignore[arg-type]
    assert trie.root_hash(root) == reference_trie(merged(content, changes)).root_hash


@settings(max_examples=50)
@given(st.dictionaries(KEYS, VALUES, max_size=20), st.dictionaries(KEYS, VALUES, max_size=8))
def test_difference_lists_changed_keys(content: dict[str, object], changes: dict[str, object]) -> None:
    before = merged({}, content)
    after = merged(before, changes)
    old = trie.update(None, before)  # type: ignore[arg-type]
    new = trie.update(old, changes)  # type: ignore[arg-type]
    expected = {k: (before.get(k), after.get(k)) for k in {*before, *after} if before.get(k) != after.get(k)}
    assert trie.difference(old, new) == expected
    rebuilt = trie.update(None, after)  # type: ignore[arg-type]
    assert trie.difference(new, rebuilt) == {}


@pytest.mark.parametrize("count", [0, 1, 2, 127, 128, 129, 300])
def test_ordered_root_is_same_when_built_incrementally(count: int) -> None:
    values = [bytes([i % 251]) * (i % 60 + 1) for i in range(count)]
    tree = HexaryTrie({})
    for index, value in enumerate(values):
        tree[rlp.encode(index)] = value
    assert ordered_root(values) == tree.root_hash
    grown = OrderedTrie()
    for first in range(0, count, 7):
        grown = grown.extended(values[first : first + 7])
    assert grown.root == tree.root_hash


@pytest.mark.extended
@pytest.mark.parametrize("size_max", [1, 300])
def test_ordered_trie_matches_general_trie_at_shape_boundaries(size_max: int) -> None:
    rng = random.Random(size_max)
    grown = OrderedTrie()
    general = None
    for count in (*range(1, 540), *range(4_090, 4_120), *range(65_534, 65_556)):
        new = {rlp.encode(at).hex(): rng.randbytes(rng.randint(1, size_max)) for at in range(grown.count, count)}
        grown.extended([b"another branch"] * len(new))
        grown = grown.extended(list(new.values()))
        general = trie.update(general, new)
        assert grown.root == trie.root_hash(general), count


def test_no_op_update_returns_same_root() -> None:
    root = trie.update(None, {f"{i:08x}": i + 1 for i in range(100)})
    assert trie.update(root, {"00000005": 6, "99999999": None}) is root


def test_zero_deletes() -> None:
    root = trie.update(None, {"aa": 1})
    assert trie.update(root, {"aa": 0}) is None


def test_missing_node_error_includes_hash() -> None:
    with pytest.raises(MissingState, match="aaaa"):
        trie.get(b"\xa0" + b"\xaa" * 32, "00")


def test_random_large() -> None:
    rng = random.Random(5)
    root = None
    content: dict[str, object] = {}
    for _ in range(20):
        batch: dict[str, object] = {}
        for _ in range(50):
            key = rng.randbytes(32).hex() if rng.random() < 0.7 or not content else rng.choice(list(content))
            batch[key] = None if rng.random() < 0.3 else rng.randbytes(rng.randrange(1, 100))
        root = trie.update(root, batch)  # type: ignore[arg-type]
        content = merged(content, batch)
    assert trie.root_hash(root) == reference_trie(content).root_hash
