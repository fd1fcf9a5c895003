"""The drill's temporary cluster: how each kind of chain is created, and what the drill reads from it."""

import asyncio
import json
import shlex
import time
from collections.abc import Awaitable, Callable
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from flashblocks.actors.cluster.catch_up import CatchUpDeadline
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.plan import (
    JWT_FILE,
    RAFT_PASSWORD_FILE,
    SINGLE_FLASHBLOCK_BLOCK_TIME_S,
    ClusterOptions,
)
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.drill_cluster import KEEP_BLOCKS, PRUNED_CHAIN_AGE_S
from flashblocks.chaos.drills.state_sync import wait_until_pruned
from flashblocks.chaos.operations.shell import Interruption, Outcome, Shell, Violation
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.wire.jsonrpc import request_object
from flashblocks.wire.suffrage import VOTER

FIRST_BLOCKS = 160
"""A new chain gets this many blocks at once, which is more than the recent states that a client keeps in memory."""
WAIT_S_MAX = 90.0
PRUNE_S_MAX = 300.0
CALL_S_MAX = 30.0
POLL_S = 0.2
ORIGIN_SUFFIX = "-o"  # in the name of the cluster that a forked chain is forked from


class ChainKind(StrEnum):
    """The kinds of chain that the drill runs on."""

    DEFAULT = "default"
    FAST = "200 ms"
    DEVELOPMENT = "development"
    PRUNED = "pruned"
    FORKED = "forked"


class Block(NamedTuple):
    """A block's number and hash."""

    number: int
    hash: str


class Configuration(NamedTuple):
    """What only a successful command may change. `members` maps each Raft member to whether it votes."""

    groups: int
    proxies: int
    rpc_nodes: int
    members: dict[str, bool]
    secrets: tuple[int, ...]


class OperatedCluster:
    """A cluster named `name` whose files are under `root`. It is only ever changed through its public interface."""

    def __init__(self, name: str, root: Path, kind: ChainKind, shell: Shell) -> None:
        self.name = name
        self.root = root
        self.kind = kind
        self.shell = shell
        self.data_dir = root / "data"
        self.directory = RunDirectory(name)
        self.target = DrillTarget(self.directory.endpoints)
        self._origin = name + ORIGIN_SUFFIX
        self._directories = 0

    def new_directory(self, prefix: str) -> Path:
        """Return a path under `root` that has not been used."""
        self._directories += 1
        return self.root / f"{prefix}-{self._directories}"

    # Commands

    async def run(self, *arguments: object, interruption: Interruption | None = None) -> Outcome:
        """Run a command on this cluster."""
        return await self.shell.run(*arguments, "--name", self.name, interruption=interruption)

    async def up(self, *options: object, interruption: Interruption | None = None) -> Outcome:
        """Start the cluster on `data_dir`."""
        await self.target.close()
        self.target = DrillTarget(self.directory.endpoints)  # a restored cluster has other secrets
        words = ("up", "--data-dir", self.data_dir, *options, "--no-page", "--detach", "--json")
        return await self.run(*words, interruption=interruption)

    async def create(self, groups: int) -> None:
        """Create and start a chain of this cluster's kind. Raises DrillError if that fails."""
        options: list[object] = ["--groups", groups, "--proxies", 1]
        if self.kind is ChainKind.FORKED:
            words = ("up", "--dev", "--groups", 1, "--proxies", 1, "--no-page", "--detach", "--json")
            origin = _started(await self.shell.run(*words, "--name", self._origin))
            options += ["--fork", origin.json()["rpc"]["http"], "--fork-cache", self.root / "fork-cache"]
        elif self.kind is ChainKind.DEVELOPMENT:
            options += ["--dev"]
        elif self.kind is ChainKind.PRUNED:
            options += ["--keep-blocks", KEEP_BLOCKS]
            await self._create_in_the_past(ClusterOptions().block_time_s, PRUNED_CHAIN_AGE_S)
            _started(await self.up(*options))
            self.shell.comment("wait until the first blocks are pruned")
            await wait_until_pruned(self.target, PRUNE_S_MAX)
            await self.run("down")
            options += ["--skip-gap"]
        else:
            is_fast = self.kind is ChainKind.FAST
            block_time_s = SINGLE_FLASHBLOCK_BLOCK_TIME_S if is_fast else ClusterOptions().block_time_s
            await self._create_in_the_past(block_time_s, round(FIRST_BLOCKS * block_time_s))
        _started(await self.up(*options))
        if self.kind is ChainKind.DEVELOPMENT:
            await self.call(self.rpc_url, "anvil_mine", hex(FIRST_BLOCKS))
        if self.kind is not ChainKind.FORKED:
            await self.wait_until(self._has_first_blocks)

    async def _create_in_the_past(self, block_time_s: float, age_s: int) -> None:
        self.shell.comment(f"{self.data_dir} holds a chain with {block_time_s} s blocks that was created {age_s} s ago")
        options = ClusterOptions(block_time_s=block_time_s)
        await asyncio.to_thread(prepare_data_directory, self.data_dir, options, int(time.time()) - age_s)

    async def _has_first_blocks(self) -> str:
        head = await self.block(self.rpc_url, "latest")
        return "" if head.number >= FIRST_BLOCKS else f"the new chain is still at block {head.number}"

    async def remove(self) -> None:
        """Stop the cluster, and the one that it was forked from."""
        await self.target.close()
        for name in (self.name, self._origin):
            if RunDirectory(name).is_recorded():
                await self.shell.run("down", "--name", name, listed=False)

    # RPC

    @property
    def rpc_url(self) -> str:
        """The URL of the first rpc-node."""
        return self.target.rpc_url()

    async def call(self, url: str, method: str, *params: object) -> Outcome:
        """Make a call that changes the cluster, and return it as if it were a command."""
        request = json.dumps(request_object(method, *params))
        self.shell.transcript.append(shlex.join(["curl", "--json", request, url]))
        try:
            result = await self.target.client(url).call(method, *params, timeout_s=CALL_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            self.shell.comment(str(error))
            return Outcome(1, b"", str(error), was_interrupted=isinstance(error, RpcNoResponse))
        return Outcome(0, json.dumps(result).encode(), "")

    async def block(self, url: str, tag: int | str) -> Block:
        """Return a node's block. Raises DrillError if it has none, and the RPC client's errors."""
        name = tag if isinstance(tag, str) else hex(tag)
        found = await self.target.client(url).call("eth_getBlockByNumber", name, False, timeout_s=CALL_S_MAX)
        if found is None:
            raise DrillError(f"{url} has no block {tag}")
        return Block(int(found["number"], 16), found["hash"])

    async def leader(self) -> Group:
        """Wait until a leader is sequencing, and return its group."""
        return (await self.target.wait_for_leader(WAIT_S_MAX))[0]

    async def chain_block(self, tag: int | str) -> Block:
        """Return a block of the leader's chain."""
        return await self.block((await self.leader()).actors["fallback-el"].rpc, tag)

    async def configuration(self) -> Configuration:
        """Return the cluster's size, members and secrets."""
        conductor = self.target.client((await self.leader()).conductor.rpc)
        servers = (await conductor.call("conductor_clusterMembership", timeout_s=CALL_S_MAX))["servers"]
        endpoints = self.target.endpoints()
        return Configuration(
            len(endpoints.groups),
            len(endpoints.proxies),
            len(endpoints.rpc_nodes),
            {server["id"]: server["suffrage"] == VOTER for server in servers},
            tuple(hash((self.data_dir / name).read_bytes()) for name in (JWT_FILE, RAFT_PASSWORD_FILE)),
        )

    async def wait_until(self, problem: Callable[[], Awaitable[str]]) -> None:
        """Wait until *problem* returns "". A node that does not respond is a problem too.

        Raises:
            Violation: With the last problem, after `WAIT_S_MAX` in which no client's sync advanced.
        """
        deadline = CatchUpDeadline(self.target, WAIT_S_MAX)
        while True:
            try:
                found = await problem()
            except (RpcRejected, RpcNoResponse, DrillError) as error:
                found = str(error)
            if not found:
                return
            if not self.directory.is_running():
                raise Violation(f"the cluster has exited: {found}")
            if await deadline.has_expired():
                raise Violation(found)
            await asyncio.sleep(POLL_S)


def _started(outcome: Outcome) -> Outcome:
    if not outcome.succeeded:
        raise DrillError(f"the cluster did not start: {outcome.message}")
    return outcome
