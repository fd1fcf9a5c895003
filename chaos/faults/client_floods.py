"""Floods from untrusted clients against a cluster's public ports, one function per kind of flood.

The clients connect from their own loopback address (127.0.0.66), so per-address limits distinguish them from honest
clients on 127.0.0.1. Concurrency and duration are bounded, and responses are discarded.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from urllib.parse import urlsplit

import orjson

from flashblocks.actors.cluster.endpoints import Endpoints, Group
from flashblocks.chaos.faults.process import Fault, Victim
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.jsonrpc import request_object

FLOOD_SOURCE_ADDRESS = "127.0.0.66"
FLOOD_CLIENTS = 12
FLOOD_S = 8.0
PAUSE_S = 0.02
HOLD_S = 1.0
"""How long a flood client holds a connection open without reading or completing its request."""
CONCURRENT_CONNECTIONS = 25
BATCH_CALLS = 200
FILTER_ADDRESSES = 180  # websockets rejects a request line above 8 KiB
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
    """The `host:port` addresses that a flood targets: the public endpoints and those of one follower group."""

    streams: list[str]
    rpc: list[str]
    transaction_endpoints: list[str]
    """Endpoints that accept transactions: rpc-nodes, ingresses and execution clients."""


class FloodClient:
    """One untrusted client of a flood."""

    def __init__(self, targets: FloodTargets, endpoints: Endpoints, rng: random.Random) -> None:
        self.targets = targets
        self.rng = rng
        self._chain_id = endpoints.chain_id
        self._account = endpoints.accounts[-1]
        self._nonces = itertools.count(FUTURE_NONCE + rng.randrange(2**40))

    async def connect(self, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a TCP connection from the flood's source address."""
        host, _, port = address.rpartition(":")
        return await asyncio.open_connection(host, int(port), local_addr=(FLOOD_SOURCE_ADDRESS, 0), limit=64 * 1024)

    async def send_http(
        self, address: str, head: str, body: bytes = b"", *, reads: bool, linger_s: float = 0.0
    ) -> bool:
        """Send an HTTP request, read the response if `reads`, linger, and disconnect.

        Return whether the server responded.
        """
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
            return True  # the server accepted the request but served other clients first
        finally:
            writer.transport.abort()

    async def send_rpc(self, address: str, body: bytes, *, reads: bool = True) -> bool:
        """Send a JSON-RPC request and return whether the server responded."""
        head = f"POST / HTTP/1.1\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        return await self.send_http(address, head, body, reads=reads, linger_s=0.0 if reads else HOLD_S)

    async def subscribe_without_reading(self, address: str, query: str) -> bool:
        """Subscribe to a stream and hold the connection without reading from it."""
        head = f"GET /ws?{query} HTTP/1.1\r\n{WEBSOCKET_UPGRADE_HEADERS}"
        return await self.send_http(address, head, reads=False, linger_s=HOLD_S)

    def large_future_transaction(self) -> str:
        """Return a maximum-size transaction, hex-encoded, from a funded account and with a nonce far in the future."""
        raw = sign_transaction(
            bytes.fromhex(self._account.private_key.removeprefix("0x")),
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


async def open_idle_connections(client: FloodClient) -> bool:
    """Open CONCURRENT_CONNECTIONS connections at once and send nothing on them."""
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
    """Send one megabyte of a request body that is declared to be larger."""
    _, writer = await client.connect(client.rng.choice(client.targets.rpc))
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 4000000\r\n\r\n" + bytes(1_000_000))
    await asyncio.sleep(HOLD_S)
    writer.transport.abort()
    return True


async def send_large_batch(client: FloodClient) -> bool:
    """Request 200 full blocks in one batch."""
    calls = [request_object("eth_getBlockByNumber", "latest", True, identifier=number) for number in range(BATCH_CALLS)]
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(calls))


async def read_slowly(client: FloodClient) -> bool:
    """Request a large batch, or a stream replay from block 1, and do not read the response."""
    if client.rng.random() < 0.5:
        return await client.subscribe_without_reading(client.rng.choice(client.targets.streams), "from=1.0")
    calls = [request_object("eth_getBlockByNumber", "latest", True, identifier=number) for number in range(BATCH_CALLS)]
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(calls), reads=False)


async def send_heavy_call(client: FloodClient) -> bool:
    """Send an eth_call that runs an infinite loop with the maximum gas."""
    to = "0x" + client.rng.randbytes(20).hex()
    call = request_object(
        "eth_call", {"to": to, "gas": "0xffffffffffffffff"}, "latest", {to: {"code": INFINITE_LOOP_CODE}}
    )
    return await client.send_rpc(client.rng.choice(client.targets.rpc), orjson.dumps(call))


async def send_future_transaction(client: FloodClient) -> bool:
    """Send a transaction of nearly 128 KiB that is queued behind a nonce gap."""
    call = request_object("eth_sendRawTransaction", client.large_future_transaction())
    return await client.send_rpc(client.rng.choice(client.targets.transaction_endpoints), orjson.dumps(call))


async def open_filtered_subscriptions(client: FloodClient) -> bool:
    """Open several stream subscriptions, each filtered by `FILTER_ADDRESSES` addresses."""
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
"""For each kind of flood, the function that performs one round and returns whether the server responded."""


class ClientFlood(Fault):
    """A dozen untrusted clients that each repeat one kind of abusive request."""

    hold_s = FLOOD_S

    def __init__(self, target: DrillTarget, follower: Group, kind: str, rng: random.Random) -> None:
        self.kind = f"flood of {kind}"
        self.victims = list[Victim]()
        endpoints = target.endpoints()
        clients = [_host_port(follower.actors[name].rpc) for name in ("builder", "fallback-el")]
        nodes = [_host_port(node.http) for node in endpoints.rpc_nodes]
        ingresses = [_host_port(node.http) for node in endpoints.ingress]
        streams = [_host_port(url) for url in endpoints.stream]
        targets = FloodTargets(
            [*streams, _host_port(follower.conductor.ws)], nodes + clients, nodes + ingresses + clients
        )
        self._send_once = FLOODS[kind]
        self._clients = [FloodClient(targets, endpoints, random.Random(rng.random())) for _ in range(FLOOD_CLIENTS)]
        self._tasks: list[asyncio.Task[None]] = []
        self.answered = 0

    async def inject(self) -> None:
        """Start the flood clients."""
        self._tasks = [asyncio.create_task(self._send_forever(each)) for each in self._clients]

    async def lift(self) -> None:
        """Stop the flood clients and wait for them to exit."""
        self.abandon()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Return at once, as no process was harmed. Raises DrillError if no server responded: nothing was tested."""
        if not self.answered:
            raise DrillError(f"{self.kind}: no server responded, so nothing was tested")
        return await super().recovered(run)

    def abandon(self) -> None:
        """Cancel the flood clients."""
        for task in self._tasks:
            task.cancel()

    async def _send_forever(self, client: FloodClient) -> None:
        while True:
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                self.answered += await self._send_once(client)
            await asyncio.sleep(PAUSE_S)


def _host_port(url: str) -> str:
    return urlsplit(url).netloc
