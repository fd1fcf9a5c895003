"""`conductor_rewind`: rewind the committed chain to an earlier block, for operators and development chains."""

from typing import Any

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.rewind_check import OLDEST_METHOD, RewindCheck
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.links.jsonrpc.operator_methods import require_token
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.conductor.proposals import NOT_LEADER
from flashblocks.wire.hexadecimal import quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, REWIND_REFUSED, SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret


class RewindRpc:
    """The rewind methods."""

    def __init__(self, state_selector: StateSelector, control: ControlLoop, check: RewindCheck) -> None:
        self._state_selector = state_selector
        self._control = control
        self._quorum = check

    def methods(self, secret: Secret | None) -> dict[str, Method]:
        """Return the RPC handlers by method name. They need a token, because a rewind reverts preconfirmations."""
        queries: dict[str, Method] = {OLDEST_METHOD: self._quorum.oldest_state}
        if secret is None:  # reorg recovery still asks its peers
            return queries
        return require_token(
            secret, {**queries, "conductor_rewind": self.rewind, "conductor_checkRewind": self.check_rewind}
        )

    async def rewind(self, number: Any, block_hash: Any, reason: Any) -> str:
        """Drop all blocks after the given one, including the open block, and return the new leader epoch.

        `block_hash` may be null if this conductor still knows the block. Only a leader with a quorum can rewind.
        """
        target_number, given_hash = _parse_target(number, block_hash)
        if not isinstance(reason, str) or not reason:
            raise RpcError(INVALID_PARAMS, "reason must be a non-empty string; it is announced to subscribers")
        self._require_leadership()
        self._require_not_on_l1(target_number)
        target_hash = await self._quorum.check(target_number, given_hash)
        return quantity(await self._control.rewind(target_number, target_hash, reason))

    async def check_rewind(self, number: Any, block_hash: Any) -> None:
        """Fail as `conductor_rewind` would for this target, without changing anything. A follower answers too."""
        target_number, given_hash = _parse_target(number, block_hash)
        if target_number > self._state_selector.replicated_state.head_number:
            self._require_leadership()  # a follower's log may lag
        self._require_not_on_l1(target_number)
        await self._quorum.check(target_number, given_hash)

    def _require_not_on_l1(self, number: int) -> None:
        derived = self._control.core.derived_head
        if derived is not None and number < derived[0] and self._state_selector.replicated_state.is_canonical(*derived):
            why = f"op-node would derive the later blocks from L1 again; the oldest possible block is {derived[0]}"
            raise RpcError(SERVER_ERROR, f"{REWIND_REFUSED} {number}: {why}")

    def _require_leadership(self) -> None:
        if not self._control.core.may_rewind:
            raise RpcError(SERVER_ERROR, NOT_LEADER)


def _parse_target(number: Any, block_hash: Any) -> tuple[int, bytes | None]:
    return to_int(number, "number"), None if block_hash is None else to_bytes(block_hash, 32, "hash")
