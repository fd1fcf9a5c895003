"""Serve the fake exchange chain: `python -m tests.fork.serve ADDRESS` prints its URL, head and a swap as JSON."""

import asyncio
import json
import sys

from tests.fork.exchange import BOB, address_of, live_exchange


async def serve(address: str) -> None:
    """Serve until the process is killed."""
    exchange = live_exchange(address=address)
    async with exchange.live as live:
        swap = exchange.swap(10**18, address_of(BOB))
        print(json.dumps({"url": live.url, "number": live.header.number, "swap": swap}), flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
