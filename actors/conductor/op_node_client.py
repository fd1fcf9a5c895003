"""The conductor's JSON-RPC client for its op-node."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from flashblocks.actors.component.switches import CONDUCTOR_USER_AGENT
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcOtherChain, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import BatchResponse, call_batch
from flashblocks.conductor.block_size import OP_NODE_BODY_BYTES_MAX, fits
from flashblocks.conductor.events import OpNodeStatus
from flashblocks.conductor.operations import is_stopped
from flashblocks.conductor.successors import format_fork_schedule
from flashblocks.tracing.logs import Logger
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN
from flashblocks.wire.engine import Envelope, ExecutionPayload
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND

NOT_AN_OPERATOR = {"User-Agent": CONDUCTOR_USER_AGENT}  # the op-node persists and records only an operator's calls
START_S_MAX = 0.5
"""Timeout for a start. A healthy op-node responds in milliseconds; a hung one must not stall the chain for 1 s."""
STOP_S_MAX = 1.0
QUERY_S_MAX = 0.5
PUSH_S_MAX = 10.0
PEERS_METHOD = "opp2p_peerStats"
STATUS_METHODS = ("optimism_syncStatus", "admin_sequencerActive", "optimism_rollupConfig", PEERS_METHOD)
OWN_METHOD = "flashblocks_status"
"""Upstream's op-node lacks it. It is called only until the kind of op-node is known."""


class RewindOutcome(Enum):
    """The outcome of asking an op-node to rewind."""

    DONE = auto()
    REJECTED = auto()
    TIMED_OUT = auto()
    """The rewind may still be running."""
    UNSUPPORTED = auto()
    """The op-node lacks the method, as upstream's does."""


class OpNodeClient:
    """RPC client for one op-node.

    Args:
        headers: Returns the HTTP headers for a call about a payload, given its payload id and the payload.
        block_clock: Returns the current time on the clock of block timestamps.
        on_imported: Called with the number of each pushed block that the op-node has imported.
    """

    def __init__(
        self,
        client: RpcClient,
        headers: Callable[[bytes | None, ExecutionPayload], dict[str, str] | None],
        block_clock: Callable[[], float],
        log: Logger,
        on_imported: Callable[[int], None] = lambda number: None,
    ) -> None:
        self.client = client
        self.is_upstream = False
        self.is_resetting = False
        """Whether the last status had no head. Upstream's op-node reports none at startup and during a reset."""
        self.other_chain = UNKNOWN_CHAIN
        """The op-node's chain, if it refused the last status query because that is not the conductor's."""
        self._is_identified = False
        self._head_to_leave: bytes | None = None
        self._reset_requested_at = 0.0
        self._queued_number: int | None = None
        self._unfinalized_number = 1
        self._on_imported = on_imported
        self._headers = headers
        self._block_clock = block_clock
        self._log = log
        self._methods: tuple[str, ...] = STATUS_METHODS
        self._rollup_config: Any = None
        self._fork_schedule = ""
        """The formatted fork schedule of the cached rollup config, which rarely changes."""

    async def close(self) -> None:
        """Close the connections."""
        await self.client.close()

    async def status(self) -> OpNodeStatus | None:
        """Fetch head, peer count and sequencer state in one batch request; None without a response or a head."""
        identifies = not self._is_identified
        methods = (*self._methods, OWN_METHOD) if identifies else self._methods
        try:
            responses = await call_batch(self.client, [(method, ()) for method in methods])
            if identifies:
                self.is_upstream = _is_unknown_method(responses.pop())
                self._is_identified = True
            clock_offset_s = asyncio.get_running_loop().time() - self._block_clock()
            status = _parse_status(responses, clock_offset_s, self._cached_fork_schedule, self.is_upstream)
        except (RpcRejected, RpcNoResponse, WireError) as error:
            self.forget()
            self.other_chain = error.chain if isinstance(error, RpcOtherChain) else UNKNOWN_CHAIN
            self._log.debug("op-node status query failed", error=str(error))
            return None
        self.other_chain = UNKNOWN_CHAIN
        if status.peers is None:  # op-node logs every call of an unknown method
            self._methods = STATUS_METHODS[:-1]
        if status.head_number == self._queued_number:
            self._queued_number = None
            self._on_imported(status.head_number)
        self._unfinalized_number = max(status.head_number, status.finalized_number + 1)
        if status.head_hash != self._head_to_leave:
            self._head_to_leave = None
        self.is_resetting = not any(status.head_hash)
        return None if self.is_resetting else status

    def forget(self) -> None:
        """Forget what is known about the op-node, which may be restarted with other flags or as the other kind."""
        self._methods = STATUS_METHODS
        self._is_identified = self.is_resetting = False

    def _cached_fork_schedule(self, rollup: Any) -> str:
        if rollup != self._rollup_config:
            self._rollup_config, self._fork_schedule = rollup, format_fork_schedule(rollup)
        return self._fork_schedule

    @property
    def genesis(self) -> tuple[int, bytes] | None:
        """The number and the hash of the genesis block according to the op-node's latest status, if that has them."""
        try:
            block = self._rollup_config["genesis"]["l2"]
            return int(block["number"]), to_bytes(block["hash"], 32)
        except TypeError, KeyError, ValueError:
            return None

    def payload_version(self, timestamp: int) -> int:
        """Return the engine_getPayload version for a block, according to the op-node's latest status."""
        karst_time = (self._rollup_config or {}).get("karst_time")
        return 5 if karst_time is not None and timestamp >= karst_time else 4

    async def start(self, block_hash: bytes) -> tuple[str | None, bool]:
        """Start the sequencer on that block. Return the error message (None on success) and whether it timed out."""
        try:
            await self.client.call(
                "admin_startSequencer", data(block_hash), timeout_s=START_S_MAX, headers=NOT_AN_OPERATOR
            )
        except RpcRejected as error:
            self._log.info("failed to start sequencer", error=error.message)
            return error.message, False
        except RpcNoResponse as error:
            self._log.warning("failed to start sequencer", error=str(error))
            return str(error), True
        if self.is_upstream:
            await self._wake_event_loop()
        return None, False

    async def _wake_event_loop(self) -> None:
        """Make upstream's op-node act on a start, which it otherwise notices at its next event, up to seconds later.

        Its event loop handles this query for any block that is not finalized.
        """
        with suppress(RpcRejected, RpcNoResponse):
            await self.client.call("optimism_outputAtBlock", quantity(self._unfinalized_number))

    async def stop(self) -> bool:
        """Stop the sequencer, with a timeout, and return whether it is stopped."""
        try:
            head = await self.client.call("admin_stopSequencer", timeout_s=STOP_S_MAX, headers=NOT_AN_OPERATOR)
        except (RpcRejected, RpcNoResponse) as error:
            if isinstance(error, RpcRejected) and is_stopped(error.message):
                return True
            self._log.warning("failed to stop sequencer", error=str(error))
            return False
        self._log.info("sequencer stopped", hash=head)
        return True

    async def restart(self, block_hash: bytes) -> None:
        """Stop the sequencer, and start it on that block."""
        self._log.warning("the sequencer has not begun an overdue block; restarting it", parent=data(block_hash))
        if await self.stop():
            await self.start(block_hash)

    async def active(self) -> bool | None:
        """Return whether the op-node is sequencing, or None if it does not respond."""
        try:
            return bool(await self.client.call("admin_sequencerActive"))
        except RpcRejected, RpcNoResponse:
            return None

    async def push_block(
        self, envelope: Envelope, payload_id: bytes | None = None, ancestors: Sequence[Envelope] = ()
    ) -> bool:
        """Push a sealed block and its already executed `ancestors`; return whether the op-node accepted them."""
        payload = envelope.to_json()
        headers = self._headers(payload_id, envelope.payload)
        ancestor_payloads = [each.to_json() for each in ancestors]
        try:
            if ancestor_payloads:
                await self.client.call("flashblocks_postPayloads", [*ancestor_payloads, payload], timeout_s=PUSH_S_MAX)
            else:
                await self.client.call("admin_postUnsafePayload", payload, timeout_s=PUSH_S_MAX, headers=headers)
        except (RpcRejected, RpcNoResponse) as error:
            if ancestor_payloads and isinstance(error, RpcRejected) and error.code == METHOD_NOT_FOUND:
                return all([await self.push_block(each) for each in (*ancestors, envelope)])
            if self.is_too_large(envelope):
                return True  # gossip usually brings it; otherwise the op-node stalls, and the backfill inserts it
            fields = {"block": envelope.payload.block_number, "error": str(error), **(headers or {})}
            self._log.warning("failed to push payload to op-node", **fields)
            return False
        if self.is_upstream:
            self._queued_number = envelope.payload.block_number
        else:
            self._on_imported(envelope.payload.block_number)
        return True

    def is_too_large(self, envelope: Envelope) -> bool:
        """Return whether the op-node may refuse a block because of its size."""
        return self.is_upstream and not fits(envelope.payload.transactions, OP_NODE_BODY_BYTES_MAX)

    @property
    def reset_awaited_s(self) -> float:
        """How long upstream's op-node has stayed on a head that a reset must take from it."""
        return 0.0 if self._head_to_leave is None else asyncio.get_running_loop().time() - self._reset_requested_at

    async def reset(self, head_to_leave: bytes | None = None) -> bool:
        """Reset the derivation pipeline so that the op-node rereads its engine's head; return whether it accepted."""
        try:
            await self.client.call("admin_resetDerivationPipeline", headers=NOT_AN_OPERATOR)
        except (RpcRejected, RpcNoResponse) as error:
            self._log.warning("failed to reset op-node", error=str(error))
            return False
        if self.is_upstream and head_to_leave != self._head_to_leave:
            self._head_to_leave = head_to_leave
            self._reset_requested_at = asyncio.get_running_loop().time()
        return True

    async def rewind(self, number: int, block_hash: bytes) -> RewindOutcome:
        """Reset the op-node's head to that block. A repeated call joins a rewind that is still running."""
        try:
            await self.client.call("flashblocks_goBack", quantity(number), data(block_hash), timeout_s=PUSH_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            if isinstance(error, RpcRejected) and error.code == METHOD_NOT_FOUND:
                return RewindOutcome.UNSUPPORTED
            if isinstance(error, RpcNoResponse):
                self._log.warning("op-node has not confirmed the rewind yet", block=number, error=str(error))
                return RewindOutcome.TIMED_OUT
            self._log.warning("failed to rewind op-node", block=number, error=str(error))
            return RewindOutcome.REJECTED
        return RewindOutcome.DONE


def _is_unknown_method(response: BatchResponse | None) -> bool:
    return response is not None and response[1] is not None and response[1].get("code") == METHOD_NOT_FOUND


def _parse_status(
    responses: list[Any], clock_offset_s: float, fork_schedule_of: Callable[[Any], str], is_upstream: bool
) -> OpNodeStatus:
    """Parse the batch response to a status query.

    `clock_offset_s` converts block timestamps to the monotonic clock, so that a wall clock jump is not mistaken for a
    stall.
    """
    for method, response in zip(STATUS_METHODS, responses, strict=False):
        without_p2p = method == PEERS_METHOD and _is_unknown_method(response)
        if response is None or (response[1] is not None and not without_p2p):
            raise WireError(f"{method}: {response}")
    results: list[Any] = [None if response is None else response[0] for response in responses]
    status, active, rollup = results[:3]
    peers = results[3] if len(results) > 3 else None
    try:
        unsafe = status["unsafe_l2"]
        return OpNodeStatus(
            head_number=int(unsafe["number"]),
            head_hash=to_bytes(unsafe["hash"], 32, "hash"),
            head_timestamp=float(unsafe["timestamp"]) + clock_offset_s,
            safe_timestamp=float(status["safe_l2"]["timestamp"]) + clock_offset_s,
            safe_number=int(status["safe_l2"].get("number", 0)),
            safe_hash=to_bytes(status["safe_l2"].get("hash", "0x"), None, "hash"),
            finalized_number=int((status.get("finalized_l2") or {}).get("number", 0)),
            peers=None if peers is None else int(peers["connected"]),
            active=bool(active),
            fork_schedule=fork_schedule_of(rollup),
            engine_syncing="engine_sync_target" in status,
            l1_origin_hash=to_bytes((unsafe.get("l1origin") or {}).get("hash", "0x"), None, "hash"),
            is_upstream=is_upstream,
            recover_mode=bool(status.get("recover_mode")),
        )
    except (TypeError, KeyError, ValueError) as error:
        raise WireError(f"invalid op-node status: {error!r}") from error
