"""Export of a core's story (its recently received events) over RPC, for investigating incidents."""

import asyncio
import time

from flashblocks.story import Story

SLICE_S = 0.001
PAUSE_S = 0.003


async def story_lines(story: Story, clock_offset_s: float = 0.0) -> list[str]:
    """Return the lines of the story's incident file; `clock_offset_s` is wall time minus the core's time."""
    resumed_at = time.monotonic()

    def pause() -> None:
        # A thread that never sleeps makes the event loop wait for the GIL after each of its system calls.
        nonlocal resumed_at
        if time.monotonic() >= resumed_at + SLICE_S:
            time.sleep(PAUSE_S)
            resumed_at = time.monotonic()

    lines = story.encode_lines(clock_offset_s, pause)
    return await asyncio.to_thread(lambda: [line.decode() for line in lines])
