"""Whatever a peer sends to any listener, the process survives, its memory is bounded, and other clients are served."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from pathlib import Path
from random import Random

import aiohttp
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.websocket.stream_client import stream
from tests.fuzz import attacks
from tests.fuzz.attacks import Attacker
from tests.fuzz.target import FuzzTarget, running_group
from tests.support.seeds import SEED

FIRST_SEED = SEED + 13
LONG_S = float(os.environ.get("FUZZ_S", "300"))
RSS_MIB_MAX = 700
"""For the whole group: about 100 MiB when idle, plus the cost of a 32 MiB request at every hop."""
SERVED_S_MAX = 10.0
"""The longest that a well-behaved client may wait for a response or flashblock on a busy machine."""


class Observer:
    """A well-behaved client that polls the RPC ports and follows the stream during the fuzzing."""

    def __init__(self, victim: FuzzTarget) -> None:
        rpc = {port.name: port.port for port in victim.listening.rpc}
        self._clients = [
            RpcClient(f"http://127.0.0.1:{rpc[name]}", timeout_s=SERVED_S_MAX) for name in rpc if "engine" not in name
        ]
        self._stream = f"ws://127.0.0.1:{victim.listening.streams['proxy']}/ws"
        self.flashblocks = 0

    async def poll_rpc(self) -> None:
        while True:
            for client in self._clients:
                await client.get("/livez")
            await asyncio.sleep(0.2)

    async def follow_stream(self) -> None:
        async with aclosing(stream(self._stream)) as flashblocks:
            while True:
                async with asyncio.timeout(SERVED_S_MAX):
                    await anext(flashblocks)
                self.flashblocks += 1

    async def close(self) -> None:
        for client in self._clients:
            await client.close()


def _all_attacks(victim: FuzzTarget, attacker: Attacker, seed: int, count: int) -> dict[str, AsyncIterator[None]]:
    """Return all fuzzers by name. Each has its own `Random`, so its input does not depend on the others."""
    by_name: dict[str, AsyncIterator[None]] = {}
    here = victim.listening

    def add(name: str, attack: Callable[..., AsyncIterator[None]], *arguments: object) -> None:
        by_name[name] = attack(*arguments, Random(f"{seed} {name}"), count)

    for port in here.rpc:
        for attack in (attacks.fuzz_methods, attacks.fuzz_bodies, attacks.fuzz_sessions, attacks.fuzz_transaction_link):
            add(f"{attack.__name__} of {port.name}", attack, attacker, port)
        add(f"requests to {port.name}", attacks.fuzz_http_requests, port.port, port.paths)
    for stream_name, number in here.streams.items():
        add(
            f"requests to {stream_name}",
            attacks.fuzz_http_requests,
            number,
            ("/ws", "/", "/metrics", "/healthz", "/status"),
        )
        add(f"frames to {stream_name}", attacks.fuzz_streams, attacker, number)
    add("raft", attacks.fuzz_raft, here.raft, victim.raft_password, bytes.fromhex(here.raft_context))
    return by_name


async def _run_round(victim: FuzzTarget, seed: int, count: int) -> None:
    """Run every fuzzer once while an observer checks that the group keeps serving."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(attacks.RESPONSE_S_MAX)) as session:
        attacker = Attacker(session, victim.secret)
        observer = Observer(victim)
        await attacker.fetch_head_hash(next(port.port for port in victim.listening.rpc if port.name == "rpc-node"))
        watching = [asyncio.create_task(observer.poll_rpc()), asyncio.create_task(observer.follow_stream())]
        try:
            for name, attack in _all_attacks(victim, attacker, seed, count).items():
                try:
                    async for _ in attack:
                        assert victim.rss_mib <= RSS_MIB_MAX, f"{victim.rss_mib} MiB"
                        for watch in watching:
                            assert not watch.done(), f"another client is not served: {watch.exception()!r}"
                    assert not (wrong := victim.log_problems()), "\n".join(wrong)
                except Exception as fault:
                    raise AssertionError(f"seed {seed}, {name}: {fault!r}\n{victim.log_tail()}") from fault
        finally:
            for watch in watching:
                watch.cancel()
            await asyncio.gather(*watching, return_exceptions=True)
            await observer.close()
        assert observer.flashblocks > 0


@pytest.mark.extended
async def test_every_listener_survives_malformed_input(tmp_path: Path) -> None:
    async with running_group(tmp_path) as victim:
        await _run_round(victim, FIRST_SEED, 3)


@pytest.mark.release
@pytest.mark.timeout(LONG_S + 300)
async def test_every_listener_survives_extended_fuzzing(tmp_path: Path) -> None:
    """FUZZ_S sets the duration in seconds."""
    seed = FIRST_SEED
    async with running_group(tmp_path) as victim:
        deadline = time.monotonic() + LONG_S
        while time.monotonic() < deadline:
            seed += 1
            await _run_round(victim, seed, 20)
