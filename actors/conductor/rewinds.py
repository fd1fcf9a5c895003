"""`conductor_rewind`: an operator's word, or a development chain's, that a majority goes back to an earlier block."""

from __future__ import annotations

from typing import Any

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, commit_error_message
from flashblocks.replicated_state.commands import Rewind
from flashblocks.wire.hexadecimal import quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError


class RewindRpc:
    """The method, for a port that asks for a token: it takes back what people were promised."""

    def __init__(self, node: str, state_selector: StateSelector, control: ControlLoop, log: Any) -> None:
        self._node, self._state_selector, self._control, self._log = node, state_selector, control, log

    def methods(self) -> dict[str, Method]:
        """Name → coroutine."""
        return {"conductor_rewind": self.rewind}

    async def rewind(self, number: Any, block_hash: Any, reason: Any) -> str:
        """Withdraw whatever came after this block, the open one included; the epoch since which it is so.

        `block_hash` may be null for a block that this conductor knows. The leader's alone, and only with a majority.
        """
        state, target_number = self._state_selector.replicated_state, to_int(number, "number")
        target_hash = state.hash_at(target_number) if block_hash is None else to_bytes(block_hash, 32, "hash")
        if target_hash is None:
            raise RpcError(INVALID_PARAMS, f"block {target_number} is not known here any more: say its hash")
        if not isinstance(reason, str) or not reason:
            raise RpcError(INVALID_PARAMS, "say why: everybody is told")
        if self._control.core.epoch is None or self._state_selector.override_active:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        command = Rewind(state.epoch + 1, self._node, target_number, target_hash, reason)
        self._log.error("REWIND asked for", block=target_number, head=state.head_number, reason=reason)
        error = commit_error_message(await self._state_selector.propose(command, COMMIT_S_MAX))
        if error is not None:
            raise RpcError(SERVER_ERROR, error)
        return quantity(command.epoch)
