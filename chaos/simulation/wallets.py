"""Users of the production rpc-nodes, and the rules that their transactions must satisfy.

A wallet keeps no nonce of its own: before each transaction it asks an rpc-node for the `pending` nonce, as most client
libraries do.
"""

import asyncio
import math
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, cycle
from typing import Final, Protocol

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.jsonrpc.nonce_queries import POOL_QUERY_S_MAX
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.divergence_guard import DIVERGED
from flashblocks.chaos import history
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.commit_log import CommitLog
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.network import Network, split_url
from flashblocks.chaos.simulation.observer import EventRecorder
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.keccak import keccak256

NONCE_REUSED: Final = "nonce reused"
NONCE_SKIPPED: Final = "nonce skipped"
VANISHED_TRANSACTION: Final = "vanished transaction"
FREE_NONCE_REFUSED: Final = "free nonce refused"
DROPPED_TRANSACTION_MINED: Final = "dropped transaction mined"

ACCOUNTS: Final = TEST_ACCOUNTS[:2]
TRANSFER_GAS: Final = 21_000
GAS_PER_ZERO_BYTE: Final = 10
PAUSE_S_MAX: Final = 0.4
"""Longest pause between two transactions of one wallet. The mean is a third of it, so bursts are common."""
RETRY_S: Final = 0.1
READ_S: Final = 0.25
CALL_S_MAX: Final = 1.0
NONCE_RETRY_S_MAX: Final = CALL_S_MAX + POOL_QUERY_S_MAX
"""The timeout of a nonce query after one without a response. A correct response may have to wait for a hung pool."""
REVERT_STEP_S_MAX: Final = 2.0
REVERT_S_MAX: Final = 4.0
RECEIPT_SHARE: Final = 0.2
"""Share of the transactions whose receipt the wallet requests before it sends the next one."""
NONCE_TOO_LOW: Final = "nonce too low"
FINAL_REJECTIONS: Final = (NONCE_TOO_LOW, "underpriced")


class Pools(Protocol):
    """What the wallets' rules need to know about the execution clients' pools and chains."""

    def builder_processes(self) -> list[object]:
        """Return a value that changes when a builder stops or starts."""

    def transactions_of(self, chain: Chain) -> set[str]:
        """Return the hashes of the transactions in a chain's blocks."""

    def is_in_reachable_pool(self, tx_hash: bytes, since: float) -> bool:
        """Return whether a pool that the edge could query at any time since then has the transaction."""


@dataclass(slots=True)
class _Sent:
    """A transaction, and the state of the cluster when it was first sent."""

    raw: bytes
    hash: str
    nonce: tuple[bytes, int]  # with its account
    rewind_epoch: int  # of the newest rewind that the node which offered the nonce had received
    ingress: object
    builders: list[object]
    rewind_count: int
    ingress_power_losses: int = 0
    standby_disk: DataDirectory | None = None
    """That of the accepting rpc-node, if the transaction has not reached the ingress."""
    accepted_at: float = math.inf
    description: str = ""
    is_in_flight: bool = False
    """Whether a call that got no response may still deliver it."""
    refills: dict[float, float] = field(default_factory=dict)
    """The start and the end of each revert to a snapshot at which it was waiting. Such a revert queues it again."""

    def last_queued_at(self, now: float) -> float:
        """Return the latest time at which a call that began before `now` may have queued the transaction."""
        ends = (end for start, end in self.refills.items() if start < now)
        return math.inf if self.is_in_flight else max([self.accepted_at, *ends])


class Wallets:
    """Sends signed transfers through the rpc-nodes in turn, reads `pending`, and listens for drop notices.

    On a rewindable chain it also reverts to snapshots. A rewind there drops transactions and frees their nonces by
    design. So a transaction must be sealed only if no rewind follows it, and must not be sealed after one that does.

    The ingress and the pools back each other up. While neither can report a transaction, its nonce can be offered
    again. A restarted ingress or standby must have it, also after a power loss. The wallet resends it only if
    that disk is damaged, or after a rewind: its flashblock may have stood in for the sync.
    """

    def __init__(
        self,
        network: Network,
        platform: Platform,
        rpc_urls: Sequence[str],
        ingress_url: str,
        record: EventRecorder,
        rewindable: bool,
        pools: Pools,
        commit_log: CommitLog,
        calldata_bytes: int = 0,
    ) -> None:
        self.sending = True
        """Whether the wallets start new transactions."""
        self._network = network
        self._platform = platform
        self._record = record
        self._rewindable = rewindable
        self._ingress = network.slots[split_url(ingress_url)[0]]
        self._pools = pools
        self._commit_log = commit_log
        self._calldata = bytes(calldata_bytes)
        self._nodes = [platform.rpc_client(url, timeout_s=CALL_S_MAX) for url in rpc_urls]
        self._drop_notices = platform.forwarding_client(ingress_url, lambda up: None, on_dropped=self._on_dropped)
        self._sent: dict[str, _Sent] = {}  # by hash
        self._dropped: set[str] = set()
        self._reuses: list[tuple[str, str]] = []  # (hash of the transaction that has the nonce, description)
        self._skips: list[str] = []
        self._used_nonces: list[tuple[_Sent, float, int]] = []  # each rejection, with its time and rewind epoch
        self._nonces_ahead = {(node, each.address): "" for node in self._nodes for each in ACCOUNTS if rewindable}
        """The pairs whose `pending` nonce has yet to be seen at the sealed one, each with the last reading."""

    async def start(self) -> None:
        """Subscribe to the ingress's drop notices."""
        self._drop_notices.start()

    async def run(self) -> None:
        """Run the wallets and the readers until the simulation ends."""
        wallets = map(self._run_wallet, ACCOUNTS)
        await asyncio.gather(*wallets, *map(self._read_pending, self._nodes), self._revert_to_snapshots())

    def _unresolved(self, sealed: Container[str]) -> list[str]:
        """Describe the accepted transactions that are neither in `sealed` nor reported as dropped."""
        waiting = [each for each in self._sent.values() if each.description and each.hash not in sealed]
        if self._rewindable:  # a transaction that a revert queues again may take the nonce
            epoch = max((each.epoch for each in self._commit_log.rewinds), default=0)
            used = {each.nonce for each in self._sent.values() if each.hash in sealed}
            waiting = [each for each in waiting if each.rewind_epoch == epoch and each.nonce not in used]
        return [each.description for each in waiting if each.hash not in self._dropped]

    def is_settled(self, sealed: Container[str]) -> bool:
        """Return whether no transaction is waited for any more."""
        return not self._nonces_ahead and not self._unresolved(sealed)

    def violations(self, sealed: Container[str]) -> Iterator[Violation]:
        """Check the wallets' rules against the hashes of the finally sealed transactions."""
        for tx_hash, text in self._reuses:
            if tx_hash not in self._dropped or tx_hash in sealed:  # a reported drop frees the nonce
                yield Violation(NONCE_REUSED, text)
        yield from (Violation(NONCE_SKIPPED, text) for text in self._skips)
        for (node, address), reading in self._nonces_ahead.items():
            yield Violation(NONCE_SKIPPED, f"{_name_of(node)} offers {data(address)[:8]} {reading or 'no nonce'}")
        for text in self._unresolved(sealed):
            yield Violation(VANISHED_TRANSACTION, f"{text} was neither included nor reported as dropped")
        yield from self._free_nonces_refused()
        yield from self._dropped_transactions_mined() if self._rewindable else ()

    def _free_nonces_refused(self) -> Iterator[Violation]:
        log = self._commit_log
        for sent, at, rewind_epoch in self._used_nonces:
            rivals = {each.hash for each in self._sent.values() if each.nonce == sent.nonce}
            kept = (each for each in log.commits() if each.at <= at and log.is_kept(each, rewind_epoch))
            if all(rivals.isdisjoint(each.transactions) for each in kept):
                text = f"at {at:.3f} s {sent.hash} got {NONCE_TOO_LOW!r}, but no block had its nonce {sent.nonce[1]}"
                yield Violation(FREE_NONCE_REFUSED, text)

    def _dropped_transactions_mined(self) -> Iterator[Violation]:
        mined: dict[str, str] = {}
        for commit in self._commit_log.commits():
            rewound_at = self._commit_log.last_rewind_at(commit.epoch)
            repeated = self._commit_log.repeated_transactions(commit)
            for sent in filter(None, map(self._sent.get, commit.transactions)):
                if sent.last_queued_at(commit.at) < rewound_at and sent.hash not in repeated:
                    text = f"is in block {commit.number}, although the rewind at {rewound_at:.3f} s dropped it"
                    mined.setdefault(sent.hash, f"{sent.description} {text}")
        return (Violation(DROPPED_TRANSACTION_MINED, text) for text in mined.values())

    def _on_dropped(self, tx_hash: bytes, reason: str) -> None:
        self._dropped.add(data(tx_hash))

    async def _run_wallet(self, account: FundedAccount) -> None:
        draw = self._platform.random_float
        now = self._platform.monotonic
        used: dict[int, _Sent] = {}  # by nonce
        nodes = cycle(self._nodes)
        values = count(1)  # makes two transactions with one nonce differ
        unused = 0  # no transaction has had this nonce
        timeout_s = CALL_S_MAX
        while self.sending:
            await asyncio.sleep(PAUSE_S_MAX * draw() ** 2)
            node = next(nodes)
            asked_at = now()
            pooled = {key for key, each in used.items() if self._is_pooled(each, asked_at)}
            rewind_epoch = self._rewind_epoch(node)
            try:
                query = node.call("eth_getTransactionCount", data(account.address), "pending", timeout_s=timeout_s)
                nonce = to_int(await query)
            except RpcNoResponse:
                timeout_s = NONCE_RETRY_S_MAX
                continue
            except RpcRejected:
                continue
            timeout_s = CALL_S_MAX
            if nonce > unused:
                self._skips.append(f"at {now():.3f} s {_name_of(node)} offered the nonce {nonce} instead of {unused}")
            unused = max(unused, nonce + 1)
            if (earlier := used.get(nonce)) is not None and earlier.hash not in self._dropped:
                await self._on_nonce_reused(earlier, node, asked_at, was_pooled=nonce in pooled)
                continue
            raw = sign_transaction(
                account.private_key,
                chain_id=DEFAULT_CHAIN_ID,
                nonce=nonce,
                to=account.address,
                value=next(values),
                data=self._calldata,
                gas_limit=TRANSFER_GAS + GAS_PER_ZERO_BYTE * len(self._calldata),
            )
            tx_hash = data(keccak256(raw))
            self._record(history.TransactionSent(now(), tx_hash))
            cluster = self._ingress.process, self._pools.builder_processes(), len(self._commit_log.rewinds)
            sent = self._sent[tx_hash] = _Sent(raw, tx_hash, (account.address, nonce), rewind_epoch, *cluster)
            sent.ingress_power_losses = self._ingress.disk.power_losses
            sent_at = now()
            accepted_by = await self._send(sent, node)
            if accepted_by is None:
                continue
            if not self._rewindable:
                used[nonce] = sent
            sent.accepted_at = now()
            if not self._has_reached_ingress(sent, sent_at):
                sent.standby_disk = self._network.slots[_name_of(accepted_by)].disk
            sent.description = (
                f"{tx_hash} (nonce {nonce} of {data(account.address)[:8]}, "
                f"accepted by {_name_of(accepted_by)} at {now():.3f} s)"
            )
            self._record(history.TransactionAcknowledged(now(), tx_hash))
            if draw() < RECEIPT_SHARE:
                await self._request_receipt(accepted_by, tx_hash)
        for node in self._nodes if self._rewindable else ():
            await self._wait_for_sealed_nonce(node, account.address)

    async def _on_nonce_reused(self, earlier: _Sent, node: RpcClient, asked_at: float, *, was_pooled: bool) -> None:
        """Record a violation, unless no copy of the earlier transaction could be reached throughout the query."""
        ingress = self._ingress.process
        is_ingress_up = ingress is not None and ingress.has_run_since(asked_at)
        has_builder_restarted = earlier.builders != self._pools.builder_processes()
        is_rewound = earlier.rewind_count < len(self._commit_log.rewinds)
        if not (was_pooled and self._is_pooled(earlier, asked_at)):
            if not is_ingress_up and (has_builder_restarted or is_rewound):
                return
            disk = self._ingress.disk
            keeper = earlier.standby_disk or disk
            may_be_lost = is_rewound or keeper.is_damaged or keeper.is_replaced
            may_lack_it = may_be_lost or earlier.standby_disk is not None
            has_lost_power = disk.power_losses != earlier.ingress_power_losses
            if ingress is not earlier.ingress and may_lack_it and (has_builder_restarted or has_lost_power):
                if may_be_lost:
                    await self._send(earlier, node)
                return
        text = f"at {self._platform.monotonic():.3f} s {_name_of(node)} offered the nonce of {earlier.description}"
        self._reuses.append((earlier.hash, text))

    def _has_reached_ingress(self, sent: _Sent, sent_at: float) -> bool:
        """Return whether the ingress has a transaction, and has run throughout its send."""
        process = self._ingress.process
        is_up = process is not None and process.has_run_since(sent_at)
        return is_up and self._ingress.component.service.get_queued(to_bytes(sent.hash)) is not None

    def _is_pooled(self, sent: _Sent, since: float) -> bool:
        return self._pools.is_in_reachable_pool(to_bytes(sent.hash), since)

    def _rewind_epoch(self, node: RpcClient) -> int:
        return self._commit_log.epoch_received_by(self._network.slots[_name_of(node)].process)

    async def _wait_for_sealed_nonce(self, node: RpcClient, address: bytes) -> None:
        """Wait until the node counts no unsealed transaction of the account, such as one that a revert has dropped."""
        while True:
            with suppress(RpcNoResponse, RpcRejected):
                sealed = to_int(await node.call("eth_getTransactionCount", data(address), "latest"))
                pending = to_int(await node.call("eth_getTransactionCount", data(address), "pending"))
                if pending == sealed:
                    del self._nonces_ahead[node, address]
                    return
                self._nonces_ahead[node, address] = f"the nonce {pending}, but its next one stays {sealed}"
            await asyncio.sleep(RETRY_S)

    async def _send(self, sent: _Sent, node: RpcClient) -> RpcClient | None:
        """Send a transaction until its outcome is known. Return the node that accepted it, or None if rejected."""
        while True:
            before = self._rewind_epoch(node)
            try:
                await node.call("eth_sendRawTransaction", data(sent.raw))
                return node
            except RpcRejected as rejected:
                if "already known" in rejected.message:
                    return node
                if NONCE_TOO_LOW in rejected.message:
                    self._used_nonces.append((sent, self._platform.monotonic(), min(before, self._rewind_epoch(node))))
                if any(text in rejected.message for text in FINAL_REJECTIONS):
                    return None
            except RpcNoResponse:
                sent.is_in_flight = True
            await asyncio.sleep(RETRY_S)
            node = self._nodes[(self._nodes.index(node) + 1) % len(self._nodes)]

    async def request_receipts(self, tx_hash: str) -> None:
        """Ask every rpc-node for a transaction's receipt."""
        await asyncio.gather(*(self._request_receipt(node, tx_hash) for node in self._nodes))

    async def _request_receipt(self, node: RpcClient, tx_hash: str) -> None:
        with suppress(RpcNoResponse, RpcRejected):
            before = self._rewind_epoch(node)
            receipt = await node.call("eth_getTransactionReceipt", tx_hash)
            if receipt is not None:
                number, epoch = to_int(receipt["blockNumber"]), min(before, self._rewind_epoch(node))
                self._record(history.TransactionPreconfirmed(self._platform.monotonic(), tx_hash, number, epoch))

    async def _revert_to_snapshots(self) -> None:
        now = self._platform.monotonic
        for node in self._nodes if self._rewindable else ():
            with suppress(RpcNoResponse, RpcRejected):
                await asyncio.sleep(REVERT_STEP_S_MAX * self._platform.random_float())
                gone = self._sealed_or_dropped(node)
                snapshot = await node.call("evm_snapshot", timeout_s=REVERT_S_MAX)
                waiting = [each for each in self._sent.values() if each.hash not in gone]
                await asyncio.sleep(REVERT_STEP_S_MAX * self._platform.random_float())
                if self.sending:
                    began_at = now()
                    for each in waiting:
                        each.refills[began_at] = math.inf
                    await node.call("evm_revert", snapshot, timeout_s=REVERT_S_MAX)
                    for each in waiting:
                        each.refills[began_at] = now()

    def _sealed_or_dropped(self, node: RpcClient) -> set[str]:
        """Return the transactions that are in the node's chain, or that a rewind which it has received has dropped."""
        component = self._network.slots[_name_of(node)].component
        rewound_at = self._commit_log.last_rewind_at(self._rewind_epoch(node))
        dropped = {each.hash for each in self._sent.values() if each.last_queued_at(math.inf) < rewound_at}
        return dropped if component is None else dropped | self._pools.transactions_of(component.driver.chain)

    async def _read_pending(self, node: RpcClient) -> None:
        name = _name_of(node)
        slot = self._network.slots[name]
        process = None
        while True:
            await asyncio.sleep(READ_S)
            before = self._rewind_epoch(node)
            try:
                responses = await call_batch(
                    node, [("eth_getBlockByNumber", (t, False)) for t in ("latest", "pending")]
                )
            except RpcNoResponse:
                continue
            now = self._platform.monotonic()
            if slot.process is not process:  # a real client sees its connection close
                process = slot.process
                self._record(history.ConnectionChanged(now, name, False))
            latest, pending = [response and response[0] for response in responses]
            if not latest and DIVERGED in str(responses[0]):  # no fault of a schedule may cause that
                self._record(history.PendingRead(now, name, 0, None, ()))
                continue
            assert latest, f"{name} returned no latest block: {responses[0]}"
            number = to_int(pending["number"]) if pending else None
            hashes = tuple(pending["transactions"]) if pending else ()
            epoch = min(before, self._rewind_epoch(node))  # a restarted node has to receive the rewinds again
            self._record(
                history.PendingRead(now, name, to_int(latest["number"]), number, hashes, latest["hash"], epoch)
            )


def _name_of(node: RpcClient) -> str:
    return split_url(node.url)[0]
