"""The export of a story leaves most of the time to the component."""

from itertools import count
from types import SimpleNamespace

from flashblocks.actors.links import stories
from flashblocks.rollup_boost.events import BlockSealedEvent
from flashblocks.story import Story


async def test_export_pauses_within_a_long_line(monkeypatch):
    pauses_s = []
    monkeypatch.setattr(stories, "time", SimpleNamespace(monotonic=count().__next__, sleep=pauses_s.append))
    story = Story([BlockSealedEvent(number) for number in range(50)], lambda event: 0)
    (line,) = await stories.story_lines(story)
    assert [line.encode()] == list(story.encode_lines())
    assert pauses_s == [stories.PAUSE_S] * 50
