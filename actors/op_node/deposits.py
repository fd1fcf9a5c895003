"""User deposits injected into the simulated L1, replicated to every op-node and persisted across restarts.

The op-node that receives a deposit picks an L1 block at least `DEPOSIT_LEAD_TIME_S` ahead, stores the deposit and sends
it to its peers. The op-node that starts the first L2 block of that L1 epoch includes the deposits that it knows, and
the others import that block.

A send can fail, and a new op-node has missed them all. Each op-node therefore fetches a peer's deposits when it first
reaches it, and the recent ones again shortly before every L1 block. The sequencer stays on its L1 origin until a
majority of the op-nodes has been asked for the next one's deposits.

`evm_revert` drops the deposits made after its snapshot. Their ids are remembered, so that an op-node that was down at
the time drops them too, instead of spreading them again.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from secrets import token_bytes
from typing import Any

import orjson

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.op_node.deposits import DepositRejected, UserDeposit
from flashblocks.op_node.events import DepositAddedEvent, DepositsDroppedEvent, DepositsSyncedEvent
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import make_directory, write_file
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND

DEPOSITS_FILE = "deposits.jsonl"
DROPPED_FILE = "dropped_deposits.bin"  # concatenated ids
DEPOSIT_ID_BYTES = 16
DROPPED_IDS_MAX = 4_096
PEER_CALL_S_MAX = 1.0
FETCH_S_MAX = 10.0
SYNC_INTERVAL_S = 1.0
CLOCK_SKEW_S = 0.5
MAJORITY_WAIT_S_MAX = 60.0
"""How long the L1 origin waits for a majority of the op-nodes. Their loss must not end the chain."""
FINALIZED_USAGE_MAX = 0.5

Entry = tuple[int, bytes, UserDeposit]  # L1 block number, id, deposit


class DepositRegistry:
    """Stores this op-node's injected deposits and exchanges them with peers. `dispatch` passes an event to the core."""

    def __init__(
        self,
        l1: SimulatedL1,
        peers: Collection[RpcClient],
        data_dir: str,
        beat_time: Callable[[], float],
        dispatch: Callable[[DepositAddedEvent | DepositsDroppedEvent | DepositsSyncedEvent], None],
        log: Logger,
    ) -> None:
        self._l1 = l1
        self._peers = peers
        self._beat_time = beat_time
        self._dispatch = dispatch
        self._log = log
        self._path = Path(data_dir) / DEPOSITS_FILE if data_dir else None
        self._dropped: dict[bytes, None] = {}
        self._fetched: dict[str, int] = {}  # by peer URL: the L1 block up to which its deposits are known here
        self._fetching: set[str] = set()
        self._synced_number = -1
        self._waiting_since_s: float | None = None
        self._unsaved: list[Entry] = []
        self._needs_rewrite = False
        self._has_save_failed = False
        self._save_lock = asyncio.Lock()
        self._write_lock = threading.Lock()  # a cancelled save leaves its thread running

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
        await self.save()

    def _drop(self, deposit_ids: tuple[bytes, ...]) -> None:
        self._l1.remove_deposits(deposit_ids)
        self._dispatch(DepositsDroppedEvent(deposit_ids))
        self._dropped = dict.fromkeys([*self._dropped, *deposit_ids][-DROPPED_IDS_MAX:])
        self._needs_rewrite |= bool(deposit_ids)

    def prune(self, finalized_origin: int) -> None:
        """Free the deposits that finalized L2 blocks contain, if memory is short. A rewind may still need them."""
        if self._l1.deposit_usage >= FINALIZED_USAGE_MAX:
            self._needs_rewrite |= self._l1.prune_deposits(finalized_origin)

    # Files

    def load(self) -> None:
        """Load the deposits file, skipping any line that a crash truncated."""
        if self._path is None or not self._path.exists():
            return
        dropped_path = self._path.with_name(DROPPED_FILE)
        ids = dropped_path.read_bytes() if dropped_path.exists() else b""
        self._dropped = dict.fromkeys(ids[at : at + DEPOSIT_ID_BYTES] for at in range(0, len(ids), DEPOSIT_ID_BYTES))
        for line in self._path.read_bytes().splitlines(keepends=True):
            self._needs_rewrite |= not line.endswith(b"\n")  # the next line would be joined to it
            try:
                number, deposit_id, deposit = _from_json(orjson.loads(line))
                if deposit_id not in self._dropped:
                    self._l1.add_deposit(number, deposit_id, deposit)
            except (orjson.JSONDecodeError, WireError, DepositRejected) as error:
                self._log.warning("skipping invalid stored deposit", error=str(error))

    async def save(self) -> None:
        """Make all changes durable. If the disk fails, they stay in effect, and the next call writes them."""
        async with self._save_lock:
            added = self._unsaved
            self._unsaved = []
            if self._path is None or not (added or self._needs_rewrite):
                return
            dropped = None
            if self._needs_rewrite or not self._path.exists():
                added = self._l1.deposits_from(0)
                dropped = b"".join(self._dropped)
            self._needs_rewrite = False
            is_saved = False
            try:
                await asyncio.to_thread(self._write, self._path, added, dropped)
                is_saved = True
            except OSError as error:
                if not self._has_save_failed:
                    self._log.warning("failed to store the deposits; retrying", error=str(error))
            finally:
                self._has_save_failed = not is_saved
                self._needs_rewrite |= not is_saved

    def _write(self, path: Path, entries: list[Entry], dropped: bytes | None) -> None:
        """Append `entries` to the file, or replace both files if `dropped` is given."""
        lines = b"".join(orjson.dumps(_to_json(*entry)) + b"\n" for entry in entries)
        with self._write_lock:
            if dropped is None:
                with open(path, "ab") as file:
                    file.write(lines)
                    file.flush()
                    os.fdatasync(file.fileno())
                return
            make_directory(path.parent)
            if dropped:
                write_file(path.with_name(DROPPED_FILE), dropped)
            write_file(path, lines)

    # Peers

    async def run(self, tasks: asyncio.TaskGroup) -> None:
        """Keep the deposits in sync with the peers and the disk, until cancelled. The fetches run in `tasks`."""
        while True:
            number = self._last_closed_block()
            for peer in self._peers:
                if self._fetched.get(peer.url, -1) < number and peer.url not in self._fetching:
                    self._fetching.add(peer.url)
                    tasks.create_task(self._sync_from(peer, number))
            self._report_synced()
            await self.save()
            await asyncio.sleep(SYNC_INTERVAL_S)

    def _last_closed_block(self) -> int:
        """Return the newest L1 block to which no op-node adds deposits any more."""
        return self._l1.next_deposit_block(self._beat_time() - CLOCK_SKEW_S) - 1

    async def _sync_from(self, peer: RpcClient, number: int) -> None:
        try:
            await self._fetch(peer, number)
        except (RpcRejected, RpcNoResponse, WireError) as error:
            # Upstream's op-node lacks the methods, and has no injected deposits.
            if not (isinstance(error, RpcRejected) and error.code == METHOD_NOT_FOUND):
                self._log.debug("failed to fetch deposits from peer", peer=peer.url, error=str(error))
                return
        finally:
            self._fetching.remove(peer.url)
        self._fetched[peer.url] = number
        self._report_synced()

    async def _fetch(self, peer: RpcClient, number: int) -> None:
        since = self._fetched.get(peer.url)
        found = await peer.call("flashblocks_deposits", quantity(since or 0), timeout_s=FETCH_S_MAX)
        if not isinstance(found, list):
            raise WireError("expected an array of deposits")
        for obj in found:
            try:
                self._add(*_from_json(obj))
            except DepositRejected as error:
                self._log.warning("rejected a peer's deposit", peer=peer.url, error=str(error))
            await asyncio.sleep(0)
        if since != number - 1:  # the peer was out of reach, so this op-node may have missed an `evm_revert`
            dropped = _parse_ids(await peer.call("flashblocks_droppedDepositIds", timeout_s=PEER_CALL_S_MAX))
            if missed := tuple(deposit_id for deposit_id in dropped if deposit_id not in self._dropped):
                self._drop(missed)

    def _report_synced(self) -> None:
        """Tell the core up to which L1 block a majority of the op-nodes, this one included, has been asked."""
        now = self._beat_time()
        closed = self._last_closed_block()
        asked = sorted((closed, *(self._fetched.get(peer.url, -1) for peer in self._peers)), reverse=True)
        number = asked[len(asked) // 2]
        if number >= closed:
            self._waiting_since_s = None
        elif self._waiting_since_s is None:
            self._waiting_since_s = now
        elif now - self._waiting_since_s >= MAJORITY_WAIT_S_MAX and closed > self._synced_number:
            self._log.warning("most op-nodes do not respond; their deposits may be missed", l1_block=closed)
            number = closed
        if number > self._synced_number:
            self._synced_number = number
            self._dispatch(DepositsSyncedEvent(number))

    async def inject(self, deposit: UserDeposit) -> dict[str, Any]:
        """Add a new deposit to a future L1 block and send it to every peer. Raises DepositRejected."""
        number = self._l1.next_deposit_block(self._beat_time())
        deposit_id = token_bytes(DEPOSIT_ID_BYTES)
        self._add(number, deposit_id, deposit)
        obj = _to_json(number, deposit_id, deposit)
        notified = await asyncio.gather(*(self._send_to_peer(peer, obj) for peer in self._peers))
        await self.save()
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

    async def add_from_peer(self, obj: Any) -> bool:
        """Store a deposit received from a peer and return whether it was new. Raises WireError or DepositRejected."""
        is_new = self._add(*_from_json(obj))
        await self.save()
        return is_new

    def list_from_block(self, number: int) -> list[dict[str, Any]]:
        """Return the deposits of L1 block `number` and later, as JSON."""
        return [_to_json(*entry) for entry in self._l1.deposits_from(number)]

    async def close(self) -> None:
        """Close the connections to the peers."""
        await asyncio.gather(*(peer.close() for peer in self._peers))

    def _add(self, number: int, deposit_id: bytes, deposit: UserDeposit) -> bool:
        is_new = deposit_id not in self._dropped and self._l1.add_deposit(number, deposit_id, deposit)
        if is_new:
            self._dispatch(DepositAddedEvent(number, deposit_id, deposit))
            self._unsaved.append((number, deposit_id, deposit))
        return is_new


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


def _from_json(obj: Any) -> Entry:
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
