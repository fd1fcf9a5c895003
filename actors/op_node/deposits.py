"""User deposits injected into the simulated L1, replicated to every op-node and persisted across restarts.

The op-node that receives a deposit picks an L1 block at least `DEPOSIT_LEAD_TIME_S` ahead, stores the deposit and sends
it to its peers. The op-node that starts the first L2 block of that L1 epoch includes the deposits that it knows, and
the others import that block. A restarted op-node loads its own file and fetches missed deposits from its peers.

`evm_revert` drops the deposits made after its snapshot. Their ids are remembered, so that an op-node that was down at
the time drops them too, instead of spreading them again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from secrets import token_bytes
from typing import Any

import orjson

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.op_node.files import replace_file
from flashblocks.op_node.deposits import DepositRejected, UserDeposit
from flashblocks.op_node.events import DepositAddedEvent, DepositsDroppedEvent
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

DEPOSITS_FILE = "deposits.jsonl"
DROPPED_FILE = "dropped_deposits.bin"  # concatenated ids
DEPOSIT_ID_BYTES = 16
DROPPED_IDS_MAX = 4_096
PEER_CALL_S_MAX = 1.0
CATCH_UP_TRIES_MAX = 20
CATCH_UP_RETRY_S = 0.5
LOOK_BACK_L1_BLOCKS = 8
REWINDABLE_USAGE_MAX = 0.5


class DepositRegistry:
    """Stores this op-node's injected deposits and exchanges them with peers. `dispatch` passes an event to the core."""

    def __init__(
        self,
        l1: SimulatedL1,
        peers: Collection[RpcClient],
        data_dir: str,
        beat_time: Callable[[], float],
        dispatch: Callable[[DepositAddedEvent | DepositsDroppedEvent], None],
        log: Logger,
    ) -> None:
        self._l1 = l1
        self._peers = peers
        self._beat_time = beat_time
        self._dispatch = dispatch
        self._log = log
        self._path = Path(data_dir) / DEPOSITS_FILE if data_dir else None
        self._dropped: dict[bytes, None] = {}

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "flashblocks_depositIds": self._list_ids,
            "flashblocks_dropDeposits": self._drop_on_request,
            "flashblocks_droppedDepositIds": self._list_dropped_ids,
        }

    async def _list_ids(self) -> list[str]:
        return [data(deposit_id) for _, deposit_id, _ in self._l1.deposits_from(0)]

    async def _list_dropped_ids(self) -> list[str]:
        return [data(deposit_id) for deposit_id in self._dropped]

    async def _drop_on_request(self, deposit_ids: Any) -> None:
        """flashblocks_dropDeposits: drop these L1 deposits and all queued forced deposits, ahead of an `evm_revert`."""
        self._drop(_parse_ids(deposit_ids))

    def _drop(self, deposit_ids: tuple[bytes, ...]) -> None:
        self._l1.remove_deposits(deposit_ids)
        self._dispatch(DepositsDroppedEvent(deposit_ids))
        self._dropped = dict.fromkeys([*self._dropped, *deposit_ids][-DROPPED_IDS_MAX:])
        if deposit_ids and self._path is not None:
            replace_file(self._path.with_name(DROPPED_FILE), b"".join(self._dropped))
            self._rewrite(self._path)

    def prune(self, finalized_origin: int, *, rewindable: bool) -> None:
        """Free the deposits that finalized L2 blocks contain. A rewindable chain keeps them while it has room."""
        if rewindable and self._l1.deposit_usage < REWINDABLE_USAGE_MAX:
            return
        if self._l1.prune_deposits(finalized_origin) and self._path is not None:
            try:
                self._rewrite(self._path)
            except OSError as error:
                self._log.warning("failed to prune the deposits file", error=str(error))

    def _rewrite(self, path: Path) -> None:
        replace_file(path, b"".join(orjson.dumps(each) + b"\n" for each in self.list_from_block(0)))

    def load(self) -> None:
        """Load the deposits file, skipping any line that a crash truncated."""
        if self._path is None or not self._path.exists():
            return
        dropped_path = self._path.with_name(DROPPED_FILE)
        ids = dropped_path.read_bytes() if dropped_path.exists() else b""
        self._dropped = dict.fromkeys(ids[at : at + DEPOSIT_ID_BYTES] for at in range(0, len(ids), DEPOSIT_ID_BYTES))
        for line in self._path.read_bytes().splitlines():
            try:
                number, deposit_id, deposit = _from_json(orjson.loads(line))
                if deposit_id not in self._dropped:
                    self._l1.add_deposit(number, deposit_id, deposit)
            except (orjson.JSONDecodeError, WireError, DepositRejected) as error:
                self._log.warning("skipping invalid stored deposit", error=str(error))

    async def catch_up(self) -> None:
        """Fetch the deposits that were injected while this op-node was down, retrying until a peer responds."""
        for _ in range(CATCH_UP_TRIES_MAX if self._peers else 0):
            since = max(0, self._l1.head_number(self._beat_time()) - LOOK_BACK_L1_BLOCKS)
            if any(await asyncio.gather(*(self._fetch_from_peer(peer, since) for peer in self._peers))):
                if self._l1.deposits_from(0):
                    await asyncio.gather(*(self._fetch_dropped_ids(peer) for peer in self._peers))
                return
            await asyncio.sleep(CATCH_UP_RETRY_S)

    async def _fetch_from_peer(self, peer: RpcClient, since: int) -> bool:
        try:
            for obj in await peer.call("flashblocks_deposits", quantity(since), timeout_s=PEER_CALL_S_MAX):
                self._store(*_from_json(obj))
        except (RpcRejected, RpcNoResponse, WireError, DepositRejected) as error:
            self._log.debug("failed to fetch deposits from peer", peer=peer.url, error=str(error))
            return False
        return True

    async def _fetch_dropped_ids(self, peer: RpcClient) -> None:
        with suppress(RpcRejected, RpcNoResponse, WireError):  # a peer of an earlier release rejects the method
            dropped = _parse_ids(await peer.call("flashblocks_droppedDepositIds", timeout_s=PEER_CALL_S_MAX))
            if missed := tuple(deposit_id for deposit_id in dropped if deposit_id not in self._dropped):
                self._drop(missed)

    async def inject(self, deposit: UserDeposit) -> dict[str, Any]:
        """Add a new deposit to a future L1 block and send it to every peer. Raises DepositRejected."""
        number = self._l1.next_deposit_block(self._beat_time())
        deposit_id = token_bytes(DEPOSIT_ID_BYTES)
        self._store(number, deposit_id, deposit)
        obj = _to_json(number, deposit_id, deposit)
        notified = await asyncio.gather(*(self._send_to_peer(peer, obj) for peer in self._peers))
        block = self._l1.block(number)
        return {
            "id": data(deposit_id),
            "l1BlockNumber": quantity(number),
            "l1BlockHash": data(block.hash),
            "l1Timestamp": quantity(block.timestamp),
            "peersTold": sum(notified),
        }

    async def force_on_peers(self, transactions: list[str]) -> None:
        """Send forced deposits to every peer, so that the leader includes them in its next block."""
        calls = (
            peer.call("flashblocks_forceDeposits", transactions, timeout_s=PEER_CALL_S_MAX) for peer in self._peers
        )
        await asyncio.gather(*calls, return_exceptions=True)

    async def _send_to_peer(self, peer: RpcClient, obj: dict[str, Any]) -> bool:
        try:
            await peer.call("flashblocks_placeDeposit", obj, timeout_s=PEER_CALL_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            self._log.warning("failed to send deposit to peer", peer=peer.url, error=str(error))
            return False
        return True

    def add_from_peer(self, obj: Any) -> bool:
        """Store a deposit received from a peer and return whether it was new. Raises WireError or DepositRejected."""
        return self._store(*_from_json(obj))

    def list_from_block(self, number: int) -> list[dict[str, Any]]:
        """Return the deposits of L1 block `number` and later, as JSON."""
        return [_to_json(*entry) for entry in self._l1.deposits_from(number)]

    async def close(self) -> None:
        """Close the connections to the peers."""
        await asyncio.gather(*(peer.close() for peer in self._peers))

    def _store(self, number: int, deposit_id: bytes, deposit: UserDeposit) -> bool:
        new = deposit_id not in self._dropped and self._l1.add_deposit(number, deposit_id, deposit)
        if new:
            self._dispatch(DepositAddedEvent(number, deposit_id, deposit))
        if new and self._path is not None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with open(self._path, "ab") as file:
                file.write(orjson.dumps(_to_json(number, deposit_id, deposit)) + b"\n")
        return new


def deposit_from_json(obj: Any) -> UserDeposit:
    """Parse {from, to?, mint?, value?, gas?, data?} with JSON-RPC hex values. Raises WireError if invalid."""
    if not isinstance(obj, dict):
        raise WireError("deposit: expected an object")
    to = obj.get("to")
    return UserDeposit(
        sender=to_bytes(obj.get("from"), 20, "from"),
        to=None if to is None else to_bytes(to, 20, "to"),
        mint=to_int(obj.get("mint", 0), "mint"),
        value=to_int(obj.get("value", 0), "value"),
        gas=to_int(obj.get("gas", 100_000), "gas"),
        data=to_bytes(obj.get("data", "0x"), None, "data"),
    )


def _from_json(obj: Any) -> tuple[int, bytes, UserDeposit]:
    deposit = deposit_from_json(obj)
    return to_int(obj.get("l1BlockNumber"), "l1BlockNumber"), to_bytes(obj.get("id"), DEPOSIT_ID_BYTES, "id"), deposit


def _to_json(number: int, deposit_id: bytes, deposit: UserDeposit) -> dict[str, Any]:
    return {
        "l1BlockNumber": quantity(number),
        "id": data(deposit_id),
        "from": data(deposit.sender),
        "to": None if deposit.to is None else data(deposit.to),
        "mint": quantity(deposit.mint),
        "value": quantity(deposit.value),
        "gas": quantity(deposit.gas),
        "data": data(deposit.data),
    }


def _parse_ids(values: Any) -> tuple[bytes, ...]:
    if not isinstance(values, list):
        raise WireError("expected an array of deposit ids")
    return tuple(to_bytes(value, DEPOSIT_ID_BYTES, "id") for value in values)
