"""One real op-node between a scripted engine and a scripted conductor."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import structlog

from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.op_node.actor import OpNode, Settings
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.group_under_test import RunningComponent
from tests.actors.rollup_boost.scripted_boost import ScriptedBoost
from tests.support.ports import free_ports
from tests.support.waiting import until

GENESIS_HASH = b"\xaa" * 32


class ScriptedConductor:
    """A fake conductor with scripted responses to leader checks and commits."""

    def __init__(self, platform: Platform) -> None:
        self.leads = True
        self.responses: list[Any] = []
        self.committed: list[Envelope] = []
        self.submitted: list[Envelope] = []
        self.open_block: Any = None
        self.server = platform.rpc_server(
            "127.0.0.1",
            0,
            {
                "conductor_leader": self.leader,
                "conductor_commitUnsafePayload": self.commit,
                "flashblocks_openBlock": self.get_open_block,
            },
            name="scripted-conductor",
            log=structlog.get_logger(),
        )

    async def leader(self) -> bool:
        return self.leads

    async def get_open_block(self) -> Any:
        return self.open_block

    async def commit(self, obj: Any) -> None:
        envelope = Envelope.from_json(obj)
        self.submitted.append(envelope)
        response = self.responses.pop(0) if self.responses else None
        if isinstance(response, str):
            raise RpcError(-32000, response)
        if isinstance(response, float):
            await asyncio.sleep(response)
        if isinstance(response, asyncio.Event):
            await response.wait()
        self.committed.append(envelope)


class OpNodeHarness:
    """One op-node between a scripted engine and a scripted conductor."""

    def __init__(self, directory: Path, genesis_time: int, platform: Platform, **overrides: Any) -> None:
        self.platform = platform
        self.directory = directory
        self.genesis_time = genesis_time
        self.overrides = overrides
        self.log = overrides.pop("log", None) or structlog.get_logger()
        self.engine = ScriptedBoost(GENESIS_HASH, genesis_time, log=self.log, platform=platform)
        self.conductor = ScriptedConductor(platform)
        self.port = overrides.pop("rpc_port", 0) or free_ports(1)[0]
        self.running: RunningComponent | None = None
        self.rpc = platform.rpc_client(f"http://127.0.0.1:{self.port}")

    @property
    def node(self) -> OpNode:
        return self.running.component

    async def start(self) -> None:
        genesis = {"config": {"chainId": 901}, "gasLimit": "0x8583b00", "timestamp": hex(self.genesis_time)}
        (self.directory / "genesis.json").write_text(json.dumps(genesis))
        settings = Settings(
            name="sequencer-0",
            data_dir=str(self.directory / "data"),
            genesis_path=str(self.directory / "genesis.json"),
            genesis_hash=data(GENESIS_HASH),
            rpc_port=self.port,
            engine_url=self.engine.url,
            conductor_url=self.conductor.server.url,
            block_time_s=1,
            **self.overrides,
        )
        self.running = RunningComponent(OpNode(settings, self.log, self.platform))
        await self.running.start()

    async def stop(self) -> None:
        if self.running is not None:
            running = self.running
            self.running = None
            await running.stop()

    async def wait_until_ready(self) -> None:
        await until(lambda: self.node.core.head, "the head is known")

    async def start_sequencer(self) -> None:
        await self.wait_until_ready()
        await self.rpc.call("admin_startSequencer", data(self.node.core.head.hash))


@asynccontextmanager
async def running_harness(
    directory: Path, behind_s: int = 0, platform: Platform = REAL_PLATFORM, **overrides: Any
) -> AsyncIterator[OpNodeHarness]:
    os.makedirs(directory, exist_ok=True)
    harness = OpNodeHarness(directory, int(platform.schedule_time()) - behind_s, platform, **overrides)
    await harness.engine.start()
    await harness.conductor.server.start()
    await harness.start()
    try:
        yield harness
    finally:
        await harness.rpc.close()
        await harness.stop()
        await harness.engine.close()
        await harness.conductor.server.close()
