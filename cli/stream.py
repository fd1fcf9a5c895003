"""Follows a public stream: ours as frames, which carry the epoch and announced gaps, any other as the JSON it is."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

import msgspec

from flashblocks.chaos.subscribers import stream_messages
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import WireError, data


class SeenFlashblock(msgspec.Struct, frozen=True):
    """One flashblock as a subscriber sees it; *at* is the time of arrival in seconds since the epoch."""

    at: float
    epoch: int  # 0 in a stream that is not ours
    number: int
    index: int
    transactions: int
    gas_used: int  # of the block up to and with this flashblock
    size_bytes: int
    block_hash: str  # empty where the stream tells none
    payload_id: str
    users: int  # of the transactions, those that are not the protocol's own
    whole: bool = False  # all of its block


class SeenGap(msgspec.Struct, frozen=True):
    """The proxy says that it cannot provide these flashblocks of a block."""

    at: float
    number: int
    index_from: int
    index_to: int


class SeenRewind(msgspec.Struct, frozen=True):
    """A majority withdrew whatever came after this block."""

    at: float
    number: int
    reason: str


SeenEvent = SeenFlashblock | SeenGap | SeenRewind


async def follow_stream(urls: Sequence[str]) -> AsyncGenerator[SeenEvent, None]:
    """Every flashblock from now on, from the first proxy that answers, for ever; reconnects and changes proxies."""
    async with aclosing(stream_messages(urls)) as messages:
        async for message in messages:
            if isinstance(message, FlashblockFrame | ExternalFlashblock):
                try:
                    yield summarize_flashblock(message, time.time())
                except WireError:  # not to be had, to whoever reads it
                    yield SeenGap(time.time(), message.number, message.index, message.index)
            elif isinstance(message, AnnounceGapFrame):
                yield SeenGap(time.time(), message.number, message.index_from, message.index_to)
            elif isinstance(message, RewindFrame):
                yield SeenRewind(time.time(), message.number, message.reason)


def summarize_flashblock(message: FlashblockFrame | ExternalFlashblock, at: float) -> SeenFlashblock:
    """What a flashblock that arrived *at* says."""
    whole = False
    if isinstance(message, ExternalFlashblock):
        epoch, transactions, gas_used, size_bytes = 0, message.transactions, message.gas_used, len(message.text)
    else:
        diff, whole = (body := decode_body(message.body)).diff, body.whole
        epoch, transactions, gas_used, size_bytes = message.epoch, diff.transactions, diff.gas_used, len(message.body)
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
