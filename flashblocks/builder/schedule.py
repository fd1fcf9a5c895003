"""The publication times (triggers) of a block's flashblocks.

The formula is op-rbuilder's: triggers are anchored to the block's timestamp, so a late forkchoice update costs
flashblocks, never the cadence. Times here are whole milliseconds from the moment the schedule is computed.

The defaults make the cadence uniform *across* blocks. op-node calls getPayload 50 ms before the timestamp T and sends
the next forkchoice update at about T. With an offset of -110 ms the ten triggers of an on-time 2 s block are at 90,
290, … 1890 ms. The last one has 60 ms to be validated and committed before getPayload, and the first one of the next
block (T + 90 ms) comes 200 ms after it. Without the offset the last trigger would be at T itself and race getPayload.
"""

from dataclasses import dataclass

BLOCK_TIME_MS_DEFAULT = 2000
FLASHBLOCK_TIME_MS_DEFAULT = 200
SEND_OFFSET_MS_DEFAULT = -110
END_BUFFER_MS_DEFAULT = 0


@dataclass(frozen=True, slots=True)
class FlashblockTiming:
    """A chain's block and flashblock cadence, in milliseconds.

    The send offset shifts every trigger (negative: earlier). The end buffer is time without triggers at the end of a
    block.
    """

    block_time_ms: int = BLOCK_TIME_MS_DEFAULT
    flashblock_time_ms: int = FLASHBLOCK_TIME_MS_DEFAULT
    send_offset_ms: int = SEND_OFFSET_MS_DEFAULT
    end_buffer_ms: int = END_BUFFER_MS_DEFAULT

    def __post_init__(self) -> None:
        if not 0 < self.flashblock_time_ms <= self.block_time_ms:
            raise ValueError(
                f"--flashblock-time-ms {self.flashblock_time_ms} must be positive and at most the block time, "
                f"{self.block_time_ms} ms"
            )
        if abs(self.send_offset_ms) >= self.block_time_ms:
            raise ValueError(f"--send-offset-ms {self.send_offset_ms} must be shorter than the block time")
        if not 0 <= self.end_buffer_ms < self.block_time_ms:
            raise ValueError(f"--end-buffer-ms {self.end_buffer_ms} must be at least 0 and shorter than the block time")

    @property
    def flashblocks_per_block(self) -> int:
        """The number of flashblocks in an on-time block, not counting index 0."""
        return self.block_time_ms // self.flashblock_time_ms


def remaining_ms(timing: FlashblockTiming, timestamp_s: float, now_s: float) -> int:
    """Return the milliseconds until the block's timestamp: at most one block time, and 0 if it has passed."""
    return max(0, min(round(timestamp_s * 1000) - round(now_s * 1000), timing.block_time_ms))


def triggers_ms(timing: FlashblockTiming, remaining: int) -> tuple[int, ...]:
    """Return the triggers of indices 1, 2, … in ms from now, given ``remaining`` ms until the block's timestamp."""
    interval = timing.flashblock_time_ms
    trigger = max(0, max(0, remaining - 1) % interval + 1 + timing.send_offset_ms)
    deadline = max(0, max(0, remaining - timing.end_buffer_ms) + timing.send_offset_ms)
    triggers = []
    while trigger < deadline:
        triggers.append(trigger)
        trigger += interval
    triggers.append(deadline)
    return tuple(triggers[: timing.flashblocks_per_block])


def trigger_times_s(timing: FlashblockTiming, timestamp_s: float, now_s: float) -> tuple[float, ...]:
    """Return the triggers of indices 1, 2, … as Unix times in seconds."""
    return tuple(now_s + trigger / 1000 for trigger in triggers_ms(timing, remaining_ms(timing, timestamp_s, now_s)))


def is_in_first_half(timing: FlashblockTiming, timestamp_s: float, at_s: float) -> bool:
    """Return whether half the block time or more remains at ``at_s`` (Unix seconds), so a flashblock may be late."""
    return at_s + timing.block_time_ms / 2000 <= timestamp_s
