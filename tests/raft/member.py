"""A bare Raft member in its own process, for drills, tests and benchmarks of replication alone.

`python -m tests.raft.member CONFIG.json` starts one `RaftNode`. Whenever it leads, it claims an epoch, appends random
flashblocks at a fixed rate and seals a block after every few. It reads requests as JSON lines from stdin and writes
reports as JSON lines to stdout: {"ready"}, {"acked": [number, index, digest, epoch], "at", "latency_s"}, {"event": …}.
It exits when stdin closes. Times are CLOCK_MONOTONIC seconds, comparable between processes on one machine.
"""

import asyncio
import hashlib
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.raft.node import RaftCallbacks, RaftNode
from flashblocks.raft.settings import RaftSettings
from flashblocks.replicated_state.commands import ProposalOutcome
from flashblocks.replicated_state.state_machine import (
    Accepted,
    Append,
    BlockSealed,
    Claim,
    EpochClaimed,
    FlashblockAppended,
    ReplicatedState,
    Seal,
    SnapshotRestored,
    StateChange,
)

PROPOSAL_TIMEOUT_S: Final = 2.0
IDLE_S: Final = 0.002
REQUEST_BYTES_MAX: Final = 1024 * 1024


class MemberConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The configuration of a member process. `raft` holds additional `RaftSettings` fields."""

    node_id: str
    peers: dict[str, str]
    data_dir: str
    password_hex: str
    body_bytes: int = 10_000
    interval_s: float = 0.05
    flashblocks_per_block: int = 10
    leads: bool = True
    raft: dict[str, Any] = {}


class Load(msgspec.Struct):
    """The load parameters, which can be changed while the member runs."""

    body_bytes: int
    interval_s: float
    leads: bool


class Member:
    """A Raft node that generates flashblocks while it leads."""

    def __init__(self, config: MemberConfig) -> None:
        self._config = config
        self._load = Load(config.body_bytes, config.interval_s, config.leads)
        self._settings = RaftSettings(
            node_id=config.node_id,
            peers=config.peers,
            data_dir=Path(config.data_dir),
            password=bytes.fromhex(config.password_hex),
            genesis_number=0,
            genesis_hash=bytes(32),
            **config.raft,
        )
        callbacks = RaftCallbacks(
            on_state_change=self._on_state_change,
            on_leadership=lambda leading, term: emit(leading=leading, term=term),
            on_fault=lambda fault: emit(fault=fault),
        )
        self.node = RaftNode(self._settings, callbacks)

    async def run(self) -> None:
        """Serve requests until stdin closes."""
        await self.node.start()
        emit(ready=self._config.node_id, pid=os.getpid())
        leading = asyncio.create_task(self._lead_forever())
        try:
            await self._serve()
        finally:
            leading.cancel()
            await asyncio.gather(leading, return_exceptions=True)
            await self.node.close()

    async def _serve(self) -> None:
        reader = asyncio.StreamReader(limit=REQUEST_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
        try:
            while line := await reader.readline():
                request = msgspec.json.decode(line)
                emit(reply=request["id"], result=await self._handle_request(request))
        finally:
            transport.close()

    async def _handle_request(self, request: dict[str, Any]) -> Any:
        kind = request["ask"]
        if kind == "status":
            return self.node.status()
        if kind == "state":
            return describe_state(self.node.replicated_state)
        if kind == "load":
            self._load = msgspec.convert(request["load"], Load)
            return None
        if kind == "transfer":
            return repr(await self.node.transfer_leadership(request["target"], PROPOSAL_TIMEOUT_S))
        raise ValueError(f"unknown request {kind!r}")

    async def _lead_forever(self) -> None:
        while True:
            if self._load.leads and self.node.is_leader:
                term = self.node.term
                outcome = await self.node.propose(Claim(term, self.node.node_id), PROPOSAL_TIMEOUT_S)
                if isinstance(outcome, Accepted):
                    await self._lead(term)
                else:
                    emit(claim=repr(outcome))
            await asyncio.sleep(IDLE_S)

    async def _lead(self, epoch: int) -> None:
        due = time.monotonic()
        while self._load.leads and self.node.is_leader and self.node.replicated_state.epoch == epoch:
            if not isinstance(await self._step(epoch), Accepted):
                return
            due = max(due + self._load.interval_s, time.monotonic() - self._load.interval_s)
            await asyncio.sleep(max(0.0, due - time.monotonic()))

    async def _step(self, epoch: int) -> ProposalOutcome:
        state = self.node.replicated_state
        if state.open_block is not None and len(state.open_block.entries) >= self._config.flashblocks_per_block:
            block = state.open_block
            seal = Seal(epoch, self.node.node_id, block.number, block.payload_id, block.last_index, block.block_hash)
            outcome = await self.node.propose(seal, PROPOSAL_TIMEOUT_S)
            if not isinstance(outcome, Accepted):
                emit(seal=repr(outcome))
                return outcome
            state = self.node.replicated_state
        command = next_append(state, epoch, self.node.node_id, self._load.body_bytes)
        started_at = time.monotonic()
        outcome = await self.node.propose(command, PROPOSAL_TIMEOUT_S)
        at = time.monotonic()
        if isinstance(outcome, Accepted):
            emit(acked=[command.number, command.index, command.digest.hex(), epoch], at=at, latency_s=at - started_at)
        else:
            emit(unacked=repr(outcome), at=at)
        return outcome

    def _on_state_change(self, change: StateChange, replayed: bool) -> None:
        if isinstance(change, EpochClaimed | SnapshotRestored):
            emit(
                event=type(change).__name__,
                epoch=change.epoch,
                node=change.node,
                replayed=replayed,
                at=time.monotonic(),
            )
        elif isinstance(change, FlashblockAppended | BlockSealed) and replayed:
            emit(event=type(change).__name__, number=change.number, replayed=True)


def next_append(state: ReplicatedState, epoch: int, node: str, body_bytes: int) -> Append:
    """Build the command that appends a random flashblock to the committed state."""
    body = os.urandom(body_bytes)
    digest = hashlib.sha256(body).digest()
    if state.open_block is not None:
        number = state.open_block.number
        index = len(state.open_block.entries)
        payload_id = state.open_block.payload_id
    else:
        number = state.head_number + 1
        index = 0
        payload_id = digest[:8]
    block_hash = hashlib.sha256(number.to_bytes(8, "big") + index.to_bytes(8, "big") + digest).digest()
    return Append(epoch, node, payload_id, number, index, state.head_hash, block_hash, digest, body)


def describe_state(state: ReplicatedState) -> dict[str, Any]:
    """Summarize a state as JSON: head, epoch, and [number, index, digest] of every retained flashblock."""
    kept = [(block.number, entry) for block in state.sealed_blocks for entry in block.entries]
    if state.open_block is not None:
        kept += [(state.open_block.number, entry) for entry in state.open_block.entries]
    return {
        "epoch": state.epoch,
        "head": state.head_number,
        "head_hash": state.head_hash.hex(),
        "flashblocks": [[number, entry.index, entry.digest.hex()] for number, entry in kept],
    }


def emit(**report: Any) -> None:
    """Write one report as a JSON line to stdout."""
    sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(Member(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=MemberConfig)).run())
