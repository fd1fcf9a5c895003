"""A flood of invalid requests: transactions that must be rejected and malformed RPC calls."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable
from typing import Any

import aiohttp
import orjson

from flashblocks.chaos.faults.process import Fault, Victim
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.jsonrpc import request_object

SENDERS = 12
PAUSE_S = 0.02
"""Pause between one sender's requests. All senders together send a few hundred requests per second."""
REQUEST_S_MAX = 3.0
FLOOD_S = 8.0
GAS = 21_000
FEE_WEI = 10**10


class BadRequestFlood(Fault):
    """Send invalid transactions and calls from a dozen clients to every rpc-node, ingress, conductor and op-node."""

    kind = "flood"

    def __init__(self, target: DrillTarget, rng: random.Random) -> None:
        self.hold_s = FLOOD_S
        endpoints = target.endpoints()
        self._urls = [node.http for node in (*endpoints.rpc_nodes, *endpoints.ingress)]
        self._urls += [group.actors[each].rpc for each in ("conductor", "op-node") for group in endpoints.groups]
        self.victims: list[Victim] = []
        self._bodies = bad_request_factories(endpoints.chain_id, rng)
        self._rng = rng
        self._tasks: list[asyncio.Task[None]] = []
        self.sent = self.answered = 0

    async def inject(self) -> None:
        """Start the senders."""
        session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=REQUEST_S_MAX))
        self._tasks = [asyncio.create_task(self._send(session, number)) for number in range(SENDERS)]
        self._tasks.append(asyncio.create_task(_close_after(session, self._tasks[:])))

    async def lift(self) -> None:
        """Stop the senders and wait for them to exit."""
        self.abandon()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Return at once, as no process was harmed.

        Raises DrillError if no request got a response: nothing was tested.
        """
        if not self.answered:
            raise DrillError(f"none of the {self.sent} invalid requests got a response, so nothing was tested")
        return await super().recovered(run)

    def abandon(self) -> None:
        """Cancel the senders."""
        for task in self._tasks[:SENDERS]:
            task.cancel()

    async def _send(self, session: aiohttp.ClientSession, number: int) -> None:
        for step in itertools.count(number):
            url = self._urls[step % len(self._urls)]
            body = self._rng.choice(self._bodies)()
            self.sent += 1
            with contextlib.suppress(aiohttp.ClientError, OSError, TimeoutError):
                async with session.post(url, data=body, headers={"Content-Type": "application/json"}) as response:
                    await response.read()
                    self.answered += 1
            await asyncio.sleep(PAUSE_S)


async def _close_after(session: aiohttp.ClientSession, tasks: list[asyncio.Task[None]]) -> None:
    await asyncio.gather(*tasks, return_exceptions=True)
    await session.close()


def bad_request_factories(chain_id: int, rng: random.Random) -> list[Callable[[], bytes]]:
    """Return factories of request bodies that a node must reject without changing any state."""

    def signed(chain: int, nonce: int, value: int, gas: int = GAS) -> str:
        raw = sign_transaction(
            rng.randbytes(32),
            chain_id=chain,
            nonce=nonce,
            to=rng.randbytes(20),
            value=value,
            data=b"",
            gas_limit=gas,
            max_fee_per_gas=FEE_WEI,
            max_priority_fee_per_gas=1,
        )
        return "0x" + raw.hex()

    def send(make: Callable[[], Any]) -> Callable[[], bytes]:
        return lambda: encode_request("eth_sendRawTransaction", [make()])

    return [
        send(lambda: signed(chain_id, 0, 1)),  # unfunded account
        send(lambda: signed(chain_id, 10**6, 0)),  # nonce far in the future
        send(lambda: signed(chain_id + 1, 0, 0)),  # wrong chain id
        send(lambda: signed(chain_id, 0, 0, gas=20_999)),  # gas limit below the intrinsic gas
        send(lambda: "0x7e" + rng.randbytes(80).hex()),  # deposit transaction sent over RPC
        send(lambda: "0x" + rng.randbytes(200).hex()),  # random bytes
        send(lambda: "0x02"),
        send(lambda: {"not": "hex"}),
        lambda: encode_request("eth_getBlockByNumber", ["0x" + "f" * 70, True]),
        lambda: encode_request("eth_call", [{"to": 1}, "never"]),
        lambda: encode_request("eth_getLogs", [{"fromBlock": "0x0", "toBlock": "0x" + "f" * 15}]),
        lambda: encode_request("conductor_commitUnsafePayload", [{"executionPayload": {}}]),
        lambda: encode_request("conductor_transferLeaderToServer", ["nobody", "nowhere"]),
        lambda: encode_request("admin_postUnsafePayload", [{"executionPayload": None}]),
        lambda: encode_request("admin_startSequencer", ["0x" + "00" * 32]),
        lambda: encode_request("no_such_method", [[[]]]),
        lambda: b"[" * 2000,
        lambda: b'{"jsonrpc":"2.0","id":1',
        lambda: rng.randbytes(300),
        lambda: orjson.dumps([{"jsonrpc": "2.0", "id": n, "method": "eth_chainId"} for n in range(50)]),
    ]


def encode_request(method: str, params: list[Any]) -> bytes:
    """Encode a JSON-RPC request."""
    return orjson.dumps(request_object(method, *params))
