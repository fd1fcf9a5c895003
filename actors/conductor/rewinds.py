"""`conductor_rewind`: rewind the committed chain to an earlier block, for operators and development chains."""

from __future__ import annotations

from typing import Any

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, commit_error_message
from flashblocks.replicated_state.commands import Rewind
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError


class RewindRpc:
    """The `conductor_rewind` method. It must be served behind a token, because it reverts preconfirmations."""

    def __init__(self, node: str, state_selector: StateSelector, control: ControlLoop, log: Logger) -> None:
        self._node = node
        self._state_selector = state_selector
        self._control = control
        self._log = log

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {"conductor_rewind": self.rewind}

    async def rewind(self, number: Any, block_hash: Any, reason: Any) -> str:
        """Drop all blocks after the given one, including the open block, and return the new leader epoch.

        `block_hash` may be null if this conductor still knows the block. Only a leader with a quorum can rewind.
        """
        state = self._state_selector.replicated_state
        target_number = to_int(number, "number")
        target_hash = state.hash_at(target_number) if block_hash is None else to_bytes(block_hash, 32, "hash")
        if target_hash is None:
            raise RpcError(
                INVALID_PARAMS, f"this conductor does not know the hash of block {target_number}; pass the block hash"
            )
        if not isinstance(reason, str) or not reason:
            raise RpcError(INVALID_PARAMS, "reason must be a non-empty string; it is announced to subscribers")
        if self._control.core.epoch is None or self._state_selector.override_active:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        command = Rewind(state.epoch + 1, self._node, target_number, target_hash, reason)
        self._log.error("REWIND requested", block=target_number, head=state.head_number, reason=reason)
        error = commit_error_message(await self._state_selector.propose(command, COMMIT_S_MAX))
        if error is not None:
            raise RpcError(SERVER_ERROR, error)
        return quantity(command.epoch)
