"""Subscribes to a public flashblock stream and summarizes its messages.

This project's streams are read as binary frames, which include the leader epoch and announced gaps. Third-party streams
are read as JSON.
"""

import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

import msgspec

from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import WireError, data


class SeenFlashblock(msgspec.Struct, frozen=True):
    """A summary of one received flashblock. *at* is the arrival time in Unix seconds."""

    at: float
    epoch: int  # 0 in a third-party stream
    number: int
    index: int
    transactions: int
    gas_used: int  # cumulative for the block, including this flashblock
    size_bytes: int
    block_hash: str  # empty if the stream omits it
    payload_id: str
    users: int  # number of transactions that are not deposits
    whole: bool = False  # whether this is a single-flashblock block


class SeenGap(msgspec.Struct, frozen=True):
    """A range of flashblocks in one block that the proxy cannot provide."""

    at: float
    number: int
    index_from: int
    index_to: int


class SeenRewind(msgspec.Struct, frozen=True):
    """An announcement that the chain was rewound to block *number*."""

    at: float
    number: int
    reason: str


SeenEvent = SeenFlashblock | SeenGap | SeenRewind


async def follow_stream(
    urls: Sequence[str], on_error: Callable[[Exception], None] = lambda error: None
) -> AsyncGenerator[SeenEvent]:
    """Yield stream events indefinitely from the first proxy that responds, reconnecting as needed.

    A proxy replays earlier rewinds to every new connection. Only those after the last flashblock seen are yielded.
    """
    epoch: int | None = None
    rewind_epoch = 0
    async with aclosing(stream_messages(urls, resume=True, on_error=on_error)) as messages:
        async for message in messages:
            if isinstance(message, FlashblockFrame | ExternalFlashblock):
                epoch = message.epoch if isinstance(message, FlashblockFrame) else epoch or 0
                try:
                    yield summarize_flashblock(message, time.time())
                except WireError:  # an undecodable flashblock is a gap for the subscriber
                    yield SeenGap(time.time(), message.number, message.index, message.index)
            elif isinstance(message, AnnounceGapFrame):
                yield SeenGap(time.time(), message.number, message.index_from, message.index_to)
            elif isinstance(message, RewindFrame) and message.epoch > rewind_epoch:
                rewind_epoch = message.epoch
                if epoch is not None and message.epoch >= epoch:  # an outvoted override may have the quorum's epoch
                    yield SeenRewind(time.time(), message.number, message.reason)


def summarize_flashblock(message: FlashblockFrame | ExternalFlashblock, at: float) -> SeenFlashblock:
    """Summarize a flashblock message that arrived at Unix time *at*."""
    whole = False
    if isinstance(message, ExternalFlashblock):
        epoch = 0
        transactions = message.transactions
        gas_used = message.gas_used
        size_bytes = len(message.text)
    else:
        diff, whole = (body := decode_body(message.body)).diff, body.whole
        epoch = message.epoch
        transactions = diff.transactions
        gas_used = diff.gas_used
        size_bytes = len(message.body)
    return SeenFlashblock(
        at=at,
        epoch=epoch,
        number=message.number,
        index=message.index,
        transactions=len(transactions),
        gas_used=gas_used,
        size_bytes=size_bytes,
        block_hash=data(message.block_hash) if message.block_hash else "",
        payload_id=data(message.payload_id),
        users=sum(raw[:1] != DEPOSIT_PREFIX for raw in transactions),
        whole=whole,
    )
