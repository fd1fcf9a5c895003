"""Flashblocks of which some match a filter."""

from flashblocks.wire.flashblock import FlashblockLog
from flashblocks.wire.hexadecimal import data
from tests.actors.websocket_proxy.upstreams import flashblock_frame, last_index
from tests.support.waiting import until

EMITTER = b"\x77" * 20
TOPIC = b"\x88" * 32
BY_ADDRESS = f"addresses={data(EMITTER)}"
BY_TOPIC = f"topics={data(TOPIC)}"
LOGS = (FlashblockLog(EMITTER, (TOPIC,), b""),)


def frames(numbers, matching=(), epoch=1):
    keys = [(number, index) for number in numbers for index in range(last_index + 1)]
    return [flashblock_frame(*key, epoch=epoch, logs=LOGS if key in matching else ()) for key in keys]


async def publish(cluster, published):
    cluster.conductors[0].publish(*published)
    await until(lambda: cluster.proxy.core.ordering.next_position == (published[-1].number, last_index + 1))
