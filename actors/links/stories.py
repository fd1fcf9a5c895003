"""What a core took in last, as an answer to an operator who looks into an incident."""

import asyncio

from flashblocks.story import Story


async def story_lines(story: Story, clock_offset_s: float = 0.0) -> list[str]:
    """The lines of its file; `ahead_s` is how far the wall clock is ahead of the core's."""
    lines = story.encode_lines(clock_offset_s)
    # Beside the event loop, which may be that of the leader: none of it changes any more.
    return await asyncio.to_thread(lambda: [line.decode() for line in lines])
