"""The op-node's RPC, as its conductor calls it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.actors.links.execution_peers import call_batch
from flashblocks.actors.links.rpc_client import RpcClient, RpcRefused, RpcUnknown
from flashblocks.conductor.candidates import format_fork_schedule
from flashblocks.conductor.events import OpNodeStatus
from flashblocks.conductor.sequencer import is_stopped
from flashblocks.wire.engine import Envelope, ExecutionPayload
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND

START_S_MAX = 0.5
"""An op-node that is well answers in a few milliseconds; one that does not must not hold the chain for a second."""
STOP_S_MAX = 1.0
ASK_S_MAX = 0.5
PUSH_S_MAX = 10.0
PEERS_METHOD = "opp2p_peerStats"
STATUS_METHODS = ("optimism_syncStatus", "admin_sequencerActive", "optimism_rollupConfig", PEERS_METHOD)


class OpNodeClient:
    """One op-node. `headers(payload_id, payload)`: what a call about it carries; `beat_time`: the clock of blocks;
    `took(number)` hears of the blocks that it has taken."""

    def __init__(
        self,
        client: RpcClient,
        headers: Callable[[bytes | None, ExecutionPayload], dict[str, str] | None],
        beat_time: Callable[[], float],
        log: Any,
        took: Callable[[int], None] = lambda number: None,
    ) -> None:
        self.client, self._took = client, took
        self._headers, self._beat_time, self._log = headers, beat_time, log
        self._methods: tuple[str, ...] = STATUS_METHODS
        self._rollup: Any = None
        self._forks = ""
        """`forks_of` that configuration, which is the same each time."""

    async def close(self) -> None:
        """Close the connections."""
        await self.client.close()

    async def status(self) -> OpNodeStatus | None:
        """Head, peers and activity in one request; None where it does not answer."""
        try:
            answers = await call_batch(self.client, [(method, ()) for method in self._methods])
            status = _read_status(answers, asyncio.get_running_loop().time() - self._beat_time(), self._forks_of)
            if status.peers is None:  # op-node logs every question that it does not understand
                self._methods = STATUS_METHODS[:-1]
            return status
        except (RpcRefused, RpcUnknown, WireError) as error:
            self._methods = STATUS_METHODS  # it may be started again with other flags
            self._log.debug("op-node did not answer", error=str(error))
            return None

    def _forks_of(self, rollup: Any) -> str:
        if rollup != self._rollup:
            self._rollup, self._forks = rollup, format_fork_schedule(rollup)
        return self._forks

    async def start(self, block_hash: bytes) -> tuple[str | None, bool]:
        """Start the sequencer on that block: its refusal, or None; and whether it was silent."""
        try:
            await self.client.call("admin_startSequencer", data(block_hash), timeout_s=START_S_MAX)
        except RpcRefused as error:
            self._log.info("sequencer did not start", error=error.message)
            return error.message, False
        except RpcUnknown as error:
            self._log.warning("sequencer did not start", error=str(error))
            return str(error), True
        return None, False

    async def stop(self) -> bool:
        """Stop the sequencer; bounded. Whether it stands still."""
        try:
            head = await self.client.call("admin_stopSequencer", timeout_s=STOP_S_MAX)
        except (RpcRefused, RpcUnknown) as error:
            if isinstance(error, RpcRefused) and is_stopped(error.message):
                return True
            self._log.warning("sequencer did not stop", error=str(error))
            return False
        self._log.info("sequencer stopped", hash=head)
        return True

    async def active(self) -> bool | None:
        """Whether the op-node sequences; None when it does not answer."""
        try:
            return bool(await self.client.call("admin_sequencerActive"))
        except (RpcRefused, RpcUnknown):
            return None

    async def push(self, envelope: Envelope, payload_id: bytes | None = None, before: Sequence[Envelope] = ()) -> bool:
        """Hand over a sealed block, and those `before` it that the engine has executed; whether it was taken."""
        payload, headers = envelope.to_json(), self._headers(payload_id, envelope.payload)
        together = [each.to_json() for each in before]
        try:
            if together:
                await self.client.call("flashblocks_postPayloads", [*together, payload], timeout_s=PUSH_S_MAX)
            else:
                await self.client.call("admin_postUnsafePayload", payload, timeout_s=PUSH_S_MAX, headers=headers)
        except (RpcRefused, RpcUnknown) as error:
            if together and isinstance(error, RpcRefused) and error.code == METHOD_NOT_FOUND:
                return all([await self.push(each) for each in (*before, envelope)])
            told = {"block": envelope.payload.block_number, "error": str(error), **(headers or {})}
            self._log.warning("payload not taken by the op-node", **told)
            return False
        self._took(envelope.payload.block_number)
        return True

    async def reset(self) -> bool:
        """Have it look at its engine's head again; whether it does."""
        try:
            await self.client.call("admin_resetDerivationPipeline")
        except (RpcRefused, RpcUnknown) as error:
            self._log.warning("the op-node is not reset", error=str(error))
            return False
        return True

    async def go_back(self, number: int, block_hash: bytes) -> bool | None:
        """Make that block the op-node's head again; whether it is. None where it does not know how."""
        try:
            await self.client.call("flashblocks_goBack", quantity(number), data(block_hash), timeout_s=PUSH_S_MAX)
        except (RpcRefused, RpcUnknown) as error:
            if isinstance(error, RpcRefused) and error.code == METHOD_NOT_FOUND:
                return None
            self._log.warning("the op-node did not go back", block=number, error=str(error))
            return False
        return True


def _read_status(answers: list[Any], ahead_s: float, forks: Callable[[Any], str]) -> OpNodeStatus:
    """`ahead_s` puts block times on our clock: a jump of the wall clock must not look like silence."""
    for method, answer in zip(STATUS_METHODS, answers, strict=False):
        refusal = None if answer is None else answer[1]
        without_p2p = method == PEERS_METHOD and refusal is not None and refusal.get("code") == METHOD_NOT_FOUND
        if answer is None or (refusal is not None and not without_p2p):
            raise WireError(f"{method}: {answer}")
    given: list[Any] = [None if answer is None else answer[0] for answer in answers]
    status, active, rollup, peers = (*given, None)[: len(STATUS_METHODS)]
    try:
        unsafe = status["unsafe_l2"]
        head_hash = to_bytes(unsafe["hash"], 32, "hash")
        if not any(head_hash):  # so upstream's begins; it is not at the genesis
            raise WireError("the engine's head is not known yet")
        return OpNodeStatus(
            head_number=int(unsafe["number"]),
            head_hash=head_hash,
            head_timestamp=float(unsafe["timestamp"]) + ahead_s,
            safe_timestamp=float(status["safe_l2"]["timestamp"]) + ahead_s,
            safe_number=int(status["safe_l2"].get("number", 0)),
            safe_hash=to_bytes(status["safe_l2"].get("hash", "0x"), None, "hash"),
            finalized_number=int((status.get("finalized_l2") or {}).get("number", 0)),
            peers=None if peers is None else int(peers["connected"]),
            active=bool(active),
            fork_schedule=forks(rollup),
        )
    except (TypeError, KeyError, ValueError) as error:
        raise WireError(f"op-node: {error!r}") from error
