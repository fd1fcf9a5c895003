"""Export of a core's story (its recently received events) over RPC, for investigating incidents."""

import asyncio

from flashblocks.story import Story


async def story_lines(story: Story, clock_offset_s: float = 0.0) -> list[str]:
    """Return the lines of the story's incident file; `clock_offset_s` is wall time minus the core's time."""
    lines = story.encode_lines(clock_offset_s)
    # Encode in a thread, so that a leader's event loop is not blocked. The data no longer changes.
    return await asyncio.to_thread(lambda: [line.decode() for line in lines])
