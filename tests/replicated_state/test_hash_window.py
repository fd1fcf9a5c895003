"""A `HashWindow` behaves like a tuple, and successive ones share their hashes."""

import random

from msgspec.structs import replace

from flashblocks.replicated_state.hash_window import CHUNK_HASHES, HashWindow
from flashblocks.replicated_state.state import RECENT_HASHES_MAX, ReplicatedState
from flashblocks.story import Story, read_story


def test_window_equals_a_tuple_after_any_changes():
    generator = random.Random(1)
    window, model = HashWindow(), ()
    length_max = 2 * CHUNK_HASHES + 5
    for count in (0, 1, 5, CHUNK_HASHES, length_max - 1, length_max, length_max + 1):
        for _ in range(length_max + 20):
            added = generator.randbytes(32)
            hashes = [added] + [generator.randbytes(32)] * generator.choice([0] * 20 + [1, CHUNK_HASHES, 400])
            window, model = (
                window.extended(hashes, length_max).extended([], length_max),
                (*model, *hashes)[-length_max:],
            )
            index = generator.randrange(-len(model), len(model))
            assert (len(window), window[index]) == (len(model), model[index])
        window, model = window.without_last(count), model[: max(0, len(model) - count)]
        assert tuple(window) == model == tuple(reversed(window))[::-1]
        assert window == HashWindow.of(model) != HashWindow.of([*model, added])
    assert HashWindow.of(map(bytes, range(300))).extended([], 2) == (bytes(298), bytes(299))


def test_story_of_an_old_chain_does_not_repeat_the_hashes_in_every_state():
    hashes = HashWindow.of(number.to_bytes(32) for number in range(RECENT_HASHES_MAX))
    state = ReplicatedState(1, "a", 0, b"", None, (), recent_hashes=hashes)
    story = Story(None, lambda _: 0)
    story.start_segment()
    for number in range(50):
        state = replace(state, recent_hashes=state.recent_hashes.extended([number.to_bytes(32)], RECENT_HASHES_MAX))
        story.record(number, None, state, [])
    lines = list(story.encode_lines())
    assert sum(map(len, lines)) < 2 * len(lines[1])
    assert read_story(lines)[1][-1].context == state
