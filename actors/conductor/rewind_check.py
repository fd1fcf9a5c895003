"""The check that precedes a rewind for an operator, a development chain, or a block that was derived from L1.

A committed rewind that the execution clients cannot follow would end the chain. The leader therefore first asks every
voter for the oldest block whose state its execution client can produce, and needs a quorum at or below the target.

An upstream client is taken to reach the target if it serves the state there.

The rewinds for an orphaned L1 origin, an invalid open block and the end of an override are not checked, because a
refusal would leave the chain stalled.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from flashblocks.actors.conductor.peer_client import PeerClient
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import OLDEST_STATE_METHOD
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, REWIND_REFUSED, SERVER_ERROR, RpcError

OLDEST_METHOD = "conductor_oldestState"
CLIENT_S_MAX = 2.0
PEER_S_MAX = 2.5
PROBED_ACCOUNT = data(bytes(20))
STATE_METHODS = ("eth_getBalance", "eth_getCode")  # op-reth's engine port has only the second
CALL_ERRORS = (RpcRejected, RpcNoResponse, WireError)


class RewindCheck:
    """Finds out whether a quorum's execution clients can follow a rewind.

    Attributes:
        peers: The other conductors by name. Their owner replaces and closes them.
        refusal: Why `may_follow_reorg` last returned False.
    """

    def __init__(
        self,
        node: str,
        state_selector: StateSelector,
        execution: RpcClient,
        peers: Mapping[str, PeerClient],
        log: Logger,
        *,
        genesis_number: int,
    ) -> None:
        self.peers = peers
        self.refusal = ""
        self._node = node
        self._state_selector = state_selector
        self._execution = execution
        self._log = log
        self._genesis_number = genesis_number

    async def may_follow_reorg(self, number: int, block_hash: bytes) -> bool:
        """Return whether a quorum can rewind to the common ancestor of an L1 reorg, or has already reorganised."""
        try:
            await self.check(number, block_hash, is_reorg=True)
        except RpcError as error:
            self._log.error("not following the reorg", error=str(error))
            self.refusal = error.message
            return False
        return True

    # The quorum

    async def check(self, number: int, block_hash: bytes | None, *, is_reorg: bool = False) -> bytes:
        """Return the target's hash. Raises RpcError if the rewind is impossible, or not known to be possible."""
        state = self._state_selector.replicated_state
        refused = f"{REWIND_REFUSED} {number}"
        if number > state.head_number:
            raise RpcError(INVALID_PARAMS, f"{refused}: the latest sealed block is {state.head_number}")
        known_hash = state.head_hash if number == state.head_number else state.hash_at(number)
        if known_hash is not None and block_hash not in (None, known_hash):
            raise RpcError(SERVER_ERROR, f"{refused}: its hash is {data(known_hash)}")
        target_hash = known_hash or (block_hash if number == self._genesis_number else None)
        if target_hash is None or number < state.finalized_number:
            lowest = max(state.finalized_number, state.head_number - max(0, len(state.recent_hashes) - 1))
            oldest = await self._oldest_possible(lowest, state.hash_at(lowest) or state.head_hash, is_reorg)
            why = f"block {lowest} is finalized" if lowest == state.finalized_number else "the block is too old"
        else:
            oldest = await self._oldest_possible(number, target_hash, is_reorg)
            if oldest == number:
                return target_hash
            why = "too few execution clients can rebuild its state"
        raise RpcError(SERVER_ERROR, f"{refused}: {why}; the oldest possible block is {oldest}")

    async def _oldest_possible(self, number: int, block_hash: bytes, is_reorg: bool) -> int:
        """Return the oldest block, from `number` on, that a quorum can rewind to. Raises RpcError if that is open."""
        head_number = self._state_selector.replicated_state.head_number
        if number == head_number:  # only the open block is dropped
            return number
        voters = [member.id for member in self._state_selector.raft.members() if member.voter]
        quorum = len(voters) // 2 + 1
        answers: list[int] = []
        failures: list[str] = []

        async def ask(node: str) -> None:
            try:
                oldest = await self._ask_group(node, number, block_hash, is_reorg)
                answers.append(min(max(oldest, number), head_number))
            except (*CALL_ERRORS, RpcError) as error:
                failures.append(f"{node}: {error}")

        tasks = [asyncio.create_task(ask(node)) for node in voters]
        try:
            for finished in asyncio.as_completed(tasks):
                await finished
                if answers.count(number) >= quorum:  # do not wait for a hung group
                    return number
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if len(answers) >= quorum:
            return sorted(answers)[quorum - 1]
        raise RpcError(
            SERVER_ERROR,
            f"only {len(answers)} of {len(voters)} execution clients reported whether they can rewind to block "
            f"{number} ({'; '.join(sorted(failures))}); check flashblocks status, and try again",
        )

    async def _ask_group(self, node: str, number: int, block_hash: bytes, is_reorg: bool) -> int:
        if node == self._node:
            return await self._ask_client(number, block_hash, is_reorg)
        if node not in self.peers:
            raise RpcNoResponse("it is missing from --peer-urls")
        params = quantity(number), data(block_hash), is_reorg
        return to_int(await self.peers[node].call(OLDEST_METHOD, *params, timeout_s=PEER_S_MAX))

    # This group

    async def oldest_state(self, number: Any, block_hash: Any, is_reorg: Any = False) -> str:
        """Return a block that this group can rewind to: at most the given one if that is possible, else the oldest."""
        return quantity(await self._ask_client(to_int(number, "number"), to_bytes(block_hash, 32, "hash"), is_reorg))

    async def _ask_client(self, number: int, block_hash: bytes, is_reorg: bool) -> int:
        try:
            async with asyncio.timeout(CLIENT_S_MAX):
                if is_reorg and await self._has_reorganised(number, block_hash):
                    return number
                try:
                    oldest = await self._call(OLDEST_STATE_METHOD, quantity(number), data(block_hash))
                except RpcRejected:  # an upstream client
                    return await self._probe(number, block_hash)
                return await self._require_behind(number) if oldest is None else to_int(oldest)
        except (*CALL_ERRORS, TimeoutError) as error:
            raise RpcError(SERVER_ERROR, f"its execution client failed: {str(error) or 'timed out'}") from None

    async def _probe(self, number: int, block_hash: bytes) -> int:
        """Find the oldest state with standard methods: a client can build on a block whose state it can read."""
        if await self._has_state({"blockHash": data(block_hash)}):
            await self._require_lowerable_head(number)
            return number
        high = to_int((await self._block("latest")).get("number"))
        if high < number:
            return await self._require_behind(number)
        low = number + 1
        while low < high:
            middle = (low + high) // 2
            if await self._has_state(quantity(middle)):
                high = middle
            else:
                low = middle + 1
        return low

    async def _require_lowerable_head(self, number: int) -> None:
        """Raise RpcError unless `OpNodeRepair` can make that block the head of an upstream client."""
        is_retained = self._state_selector.replicated_state.sealed_block(number) is not None
        if is_retained and await self._has_state(quantity(number - 1)):
            return  # a sibling can be built
        if not await self._has_method("debug_getRawBlock", quantity(number)):
            raise RpcError(SERVER_ERROR, "its execution client cannot go back that far; add debug to --http.api")
        if await self._is_genesis(number) and not await self._has_method("eth_getBalance", PROBED_ACCOUNT, "latest"):
            raise RpcError(SERVER_ERROR, "its execution client, op-reth, cannot go back to the genesis block")

    async def _is_genesis(self, number: int) -> bool:
        """Return whether this is the chain's first block. Any other start block has the L1 attributes transaction."""
        return number == self._genesis_number and not (await self._block(quantity(number))).get("transactions")

    async def _has_method(self, method: str, *params: Any) -> bool:
        try:
            await self._call(method, *params)
        except RpcRejected as error:
            return error.code != METHOD_NOT_FOUND
        return True

    async def _require_behind(self, number: int) -> int:
        """Return `number` if the client, which lacks that block, can get there with the replicated state's blocks."""
        head = await self._block("latest")
        head_number = to_int(head.get("number"))
        state = self._state_selector.replicated_state
        is_canonical = state.is_canonical(head_number, to_bytes(head.get("hash"), 32, "hash"))
        if is_canonical and state.sealed_since(head_number) is not None:
            return number
        raise RpcError(SERVER_ERROR, f"its execution client is at block {head_number}, and lacks block {number}")

    async def _has_reorganised(self, number: int, block_hash: bytes) -> bool:
        """Return whether derivation has already made the client replace the committed child of this block."""
        committed = self._state_selector.replicated_state.hash_at(number + 1)
        with suppress(RpcRejected, WireError):  # there is no such block
            child = await self._block(quantity(number + 1))
            is_replaced = committed is not None and child.get("hash") != data(committed)
            return is_replaced and child.get("parentHash") == data(block_hash)
        return False

    async def _has_state(self, block: str | dict[str, str]) -> bool:
        for method in STATE_METHODS:
            try:
                await self._call(method, PROBED_ACCOUNT, block)
            except RpcRejected as error:
                if error.code != METHOD_NOT_FOUND:
                    return False
            else:
                return True
        raise RpcError(SERVER_ERROR, f"its execution client serves neither {' nor '.join(STATE_METHODS)}")

    async def _block(self, name: str) -> Mapping[str, Any]:
        return to_object(await self._call("eth_getBlockByNumber", name, False), "block")

    async def _call(self, method: str, *params: Any) -> Any:
        return await self._execution.call(method, *params, timeout_s=CLIENT_S_MAX)
