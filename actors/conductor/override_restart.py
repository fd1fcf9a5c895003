"""Keep the sealed blocks of a leader override when its conductor restarts.

The standalone state ends with the process, but the execution client has its sealed blocks. The next process recreates
the state at the op-node's head, as if the operator had cleared the override: the group does not lead alone, and a
quorum commits its blocks as after any override.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from flashblocks.actors.component.override_file import StoredOverride, read_override, write_override
from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.events import OpNodeStatus
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.tracing.logs import Logger
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

WAIT_S_MAX: Final = 300.0
"""Longer than ``flashblocks up`` waits for a component, so that it fails before the override is outvoted."""
POLL_S: Final = 0.1
READINESS_METHOD: Final = "flashblocks_readiness"


class OverrideRestart:
    """Keeps the override file in `directory` up to date, and acts on it when the conductor starts."""

    def __init__(self, directory: Path, state_selector: StateSelector, log: Logger) -> None:
        self._directory = directory
        self._selector = state_selector
        self._raft = state_selector.raft
        self._log = log
        self._found = read_override(directory)  # until `restore` has finished

    def withhold(self, report: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        """Wrap the method that tells peers whether this node is standalone, so that it fails until that is known."""

        async def report_once_restored() -> Any:
            if self._found is not None:
                raise RpcError(SERVER_ERROR, "waiting for op-node, which has the blocks of a leader override")
            return await report()

        return report_once_restored

    def store(self) -> None:
        """Record whether this node has a standalone state. A full disk does not prevent an override."""
        standalone = self._selector.standalone
        override = None if standalone is None else StoredOverride(standalone.node, standalone.epoch)
        try:
            if override is None or override != read_override(self._directory):
                write_override(self._directory, override)
        except OSError as error:
            self._log.error("failed to record the override; a restart may replace its blocks", error=str(error))

    async def wait_for_standalone_peer(self, urls: Mapping[str, str], connect: Callable[[str], RpcClient]) -> None:
        """Wait until the peer that the file names responds. Call this before Raft starts: a quorum would outvote it."""
        override = self._found
        if override is None or override.node == self._raft.node_id or override.node not in urls:
            return
        self._log.warning("waiting for the conductor that has led without a quorum", node=override.node)
        client = connect(urls[override.node])
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                while True:
                    with suppress(RpcRejected, RpcNoResponse):
                        await client.call(READINESS_METHOD)
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            self._log.error("starting without the conductor that has led without a quorum", node=override.node)
        finally:
            await client.close()

    async def restore(self, op_node: OpNodeClient) -> None:
        """Recreate this node's standalone state if the file names it. Call this before the control loop runs."""
        override = self._found
        if override is None:
            return
        if override.node == self._raft.node_id and (status := await self._wait_for_head(op_node)) is not None:
            await self._open_standalone(override, status)
        self.store()
        self._found = None

    async def _wait_for_head(self, op_node: OpNodeClient) -> OpNodeStatus | None:
        """Return the op-node's status. A quorum is not kept waiting for it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S_MAX):
                while (status := await op_node.status()) is None and self._raft.leader() is None:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
                if status is not None:
                    return status
        self._log.error("OVERRIDE: op-node does not respond, so blocks built without a quorum may be replaced")
        return None

    async def _open_standalone(self, override: StoredOverride, status: OpNodeStatus) -> None:
        state, log = await self._raft.state_and_unapplied_commands()
        if self._selector.standalone is not None:  # the operator has repeated the override meanwhile
            return
        standalone = StandaloneStateMachine(state, log, override.node, self._selector.genesis)
        logged = standalone.state
        is_outvoted = standalone.epoch > override.epoch and standalone.chain.claimant != override.node
        has_blocks = status.head_number > logged.head_number and status.head_hash not in logged.rewound_hashes
        if is_outvoted or not has_blocks or self._raft.status().get("rejoining"):  # a rejoining member cannot lead
            return
        standalone.base_number = logged.head_number  # the reset forgets these blocks, which the quorum may yet commit
        standalone.reset_to_block(status.head_number, status.head_hash)
        self._selector.standalone = standalone
        self._log.error("OVERRIDE ENDED", kept_to=status.head_number)
