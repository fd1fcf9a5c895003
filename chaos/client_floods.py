"""What strangers do to the ports that they reach, each kind of it as a flood that a drill can let loose.

They come from an address of their own on this machine (127.0.0.66), so that honest clients on 127.0.0.1 are somebody
else to every limit per address. All is bounded: so many at a time, for so long, and each forgets what it was sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import orjson

from flashblocks.chaos.faults import Fault, Victim
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import ClusterClient, DrillError
from flashblocks.execution.primitives.signing import sign_transaction

FLOOD_SOURCE_ADDRESS = "127.0.0.66"
FLOOD_CLIENTS = 12
FLOOD_S = 8.0
PAUSE_S = 0.02
HOLD_S = 1.0
"""How long a stranger keeps a connection on which it does not do what is expected."""
CONCURRENT_CONNECTIONS = 25
BATCH_CALLS = 200
FILTER_ADDRESSES = 256
CONCURRENT_SUBSCRIPTIONS = 4
FUTURE_NONCE = 1_000_000
TRANSACTION_BYTES = 127 * 1024
READ_BYTES_MAX = 4 * 1024 * 1024
RESPONSE_S_MAX = 3.0
INFINITE_LOOP_CODE = "0x5b5f56"
WEBSOCKET_UPGRADE_HEADERS = "\r\n".join(
    ("Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13", f"Sec-WebSocket-Key: {'A' * 22}==")
)


class FloodTargets(NamedTuple):
    """`host:port` of what strangers reach: those for users, and those of a follower."""

    streams: list[str]
    rpc: list[str]
    transaction_endpoints: list[str]
    """Where transactions go: rpc-nodes, ingresses and execution clients."""


class FloodClient:
    """One of them."""

    def __init__(self, targets: FloodTargets, endpoints: Mapping[str, Any], rng: random.Random) -> None:
        self.targets, self.rng = targets, rng
        self._chain_id, self._account = endpoints["chain_id"], endpoints["accounts"][-1]
        self._nonces = itertools.count(FUTURE_NONCE + rng.randrange(2**40))

    async def connect(self, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A connection from the strangers' address."""
        host, _, port = address.rpartition(":")
        return await asyncio.open_connection(host, int(port), local_addr=(FLOOD_SOURCE_ADDRESS, 0), limit=64 * 1024)

    async def send_http(
        self, address: str, head: str, body: bytes = b"", *, reads: bool, linger_s: float = 0.0
    ) -> bool:
        """Send a request, read the answer or leave it, and go; whether there was one."""
        reader, writer = await self.connect(address)
        try:
            writer.write(f"{head}\r\nHost: {address}\r\n".encode() + b"\r\n" + body)
            async with asyncio.timeout(RESPONSE_S_MAX):
                answered = bool(await reader.readline())
                left = READ_BYTES_MAX if reads else 0
                while left > 0 and (chunk := await reader.read(64 * 1024)):
                    left -= len(chunk)
            await asyncio.sleep(linger_s)
            return answered
        except TimeoutError:
            return True  # it was heard, and others came first
        finally:
            writer.transport.abort()

    async def send_rpc(self, address: str, body: bytes, *, reads: bool = True) -> bool:
        """A JSON-RPC request."""
        head = f"POST / HTTP/1.1\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        return await self.send_http(address, head, body, reads=reads, linger_s=0.0 if reads else HOLD_S)

    async def subscribe_without_reading(self, address: str, query: str) -> bool:
        """Subscribe to a stream, and read none of it."""
        head = f"GET /ws?{query} HTTP/1.1\r\n{WEBSOCKET_UPGRADE_HEADERS}"
        return await self.send_http(address, head, reads=False, linger_s=HOLD_S)

    def large_future_transaction(self) -> str:
        """As large as one may be, from an account that has money, and far from its turn."""
        raw = sign_transaction(
            bytes.fromhex(self._account["private_key"].removeprefix("0x")),
            chain_id=self._chain_id,
            nonce=next(self._nonces),
            to=self.rng.randbytes(20),
            value=0,
            data=bytes(TRANSACTION_BYTES),
            gas_limit=6_000_000,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=1,
        )
        return "0x" + raw.hex()


def _call(method: str, *params: Any, number: int = 1) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": number, "method": method, "params": params}


async def open_idle_connections(client: FloodClient) -> bool:
    """Two dozen at once, on which nothing is said."""
    address = client.rng.choice(client.targets.streams + client.targets.rpc)
    opened = await asyncio.gather(
        *(client.connect(address) for _ in range(CONCURRENT_CONNECTIONS)), return_exceptions=True
    )
    await asyncio.sleep(HOLD_S)
    established = [each for each in opened if not isinstance(each, BaseException)]
    for _, writer in established:
        writer.transport.abort()
    return bool(established)


async def send_partial_request(client: FloodClient) -> bool:
    """A megabyte of one that is said to be larger."""
    _, writer = await client.connect(client.rng.choice(client.targets.rpc))
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 4000000\r\n\r\n" + bytes(1_000_000))
    await asyncio.sleep(HOLD_S)
    writer.transport.abort()
    return True


async def send_large_batch(client: FloodClient) -> bool:
    """Whole blocks, two hundred at a time."""
    calls = [_call("eth_getBlockByNumber", "latest", True, number=number) for number in range(BATCH_CALLS)]
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(calls))


async def read_slowly(client: FloodClient) -> bool:
    """The same, and nobody reads it; or a stream from far back."""
    if client.rng.random() < 0.5:
        return await client.subscribe_without_reading(client.rng.choice(client.targets.streams), "from=1.0")
    calls = [_call("eth_getBlockByNumber", "latest", True, number=number) for number in range(BATCH_CALLS)]
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(calls), reads=False)


async def send_heavy_call(client: FloodClient) -> bool:
    """Code that never ends, with all the gas there is."""
    to = "0x" + client.rng.randbytes(20).hex()
    call = _call("eth_call", {"to": to, "gas": "0xffffffffffffffff"}, "latest", {to: {"code": INFINITE_LOOP_CODE}})
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(call))


async def send_future_transaction(client: FloodClient) -> bool:
    """128 KiB each, behind a gap of nonces."""
    call = _call("eth_sendRawTransaction", client.large_future_transaction())
    return await client.send_rpc(client.rng.choice(client.targets.transaction_endpoints), orjson.dumps(call))


async def open_filtered_subscriptions(client: FloodClient) -> bool:
    """Streams filtered by 256 addresses each."""
    addresses = ",".join("0x" + client.rng.randbytes(20).hex() for _ in range(FILTER_ADDRESSES))
    address = client.rng.choice(client.targets.streams)
    requests = [
        client.subscribe_without_reading(address, f"addresses={addresses}") for _ in range(CONCURRENT_SUBSCRIPTIONS)
    ]
    return any(answered is True for answered in await asyncio.gather(*requests, return_exceptions=True))


FLOODS: dict[str, Callable[[FloodClient], Awaitable[bool]]] = {
    "connections": open_idle_connections,
    "half-requests": send_partial_request,
    "batches": send_large_batch,
    "slow-readers": read_slowly,
    "heavy-calls": send_heavy_call,
    "waiting-transactions": send_future_transaction,
    "subscriptions": open_filtered_subscriptions,
}
"""Kind → what one stranger does once; its first line says what that is."""


class ClientFlood(Fault):
    """A dozen of them, each doing the same again and again."""

    hold_s = FLOOD_S

    def __init__(self, target: ClusterClient, follower: dict[str, Any], kind: str, rng: random.Random) -> None:
        self.kind, self.victims = f"flood of {kind}", list[Victim]()
        endpoints = target.endpoints()
        clients = [_host_port(follower["actors"][name]["rpc"]) for name in ("builder", "fallback-el")]
        nodes = [_host_port(node["http"]) for node in endpoints["rpc_nodes"]]
        ingresses = [_host_port(node["http"]) for node in endpoints["ingress"]]
        streams = [_host_port(url) for url in endpoints["stream"]]
        targets = FloodTargets(
            [*streams, _host_port(follower["actors"]["conductor"]["ws"])], nodes + clients, nodes + ingresses + clients
        )
        self._send_once = FLOODS[kind]
        self._clients = [FloodClient(targets, endpoints, random.Random(rng.random())) for _ in range(FLOOD_CLIENTS)]
        self._tasks: list[asyncio.Task[None]] = []
        self.answered = 0

    async def inject(self) -> None:
        """Let them loose."""
        self._tasks = [asyncio.create_task(self._send_forever(each)) for each in self._clients]

    async def lift(self) -> None:
        """Call them off."""
        self.abandon()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Nobody was hurt; raises DrillError when nothing answered, for then nothing was flooded."""
        if not self.answered:
            raise DrillError(f"{self.kind}: nobody answered")
        return await super().recovered(run)

    def abandon(self) -> None:
        """Call them off."""
        for task in self._tasks:
            task.cancel()

    async def _send_forever(self, client: FloodClient) -> None:
        while True:
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                self.answered += await self._send_once(client)
            await asyncio.sleep(PAUSE_S)


def _host_port(url: str) -> str:
    return urlsplit(url).netloc
