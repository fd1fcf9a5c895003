"""Users of the production rpc-nodes, and the rules that their transactions must satisfy.

A wallet keeps no nonce of its own: before each transaction it asks an rpc-node for the `pending` nonce, as most client
libraries do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from itertools import count, cycle
from typing import Final, NamedTuple

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.platform import Platform
from flashblocks.chaos import history
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.network import Network, split_url
from flashblocks.chaos.simulation.observer import EventRecorder
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data, to_int
from flashblocks.wire.keccak import keccak256

NONCE_REUSED: Final = "nonce reused"
NONCE_SKIPPED: Final = "nonce skipped"
VANISHED_TRANSACTION: Final = "vanished transaction"

ACCOUNTS: Final = TEST_ACCOUNTS[:2]
PAUSE_S_MAX: Final = 0.4
"""Longest pause between two transactions of one wallet. The mean is a third of it, so bursts are common."""
RETRY_S: Final = 0.1
READ_S: Final = 0.25
CALL_S_MAX: Final = 1.0
RESEND_DISCARDED_S: Final = 5.0
REVERT_STEP_S_MAX: Final = 2.0
REVERT_S_MAX: Final = 4.0
RECEIPT_SHARE: Final = 0.2
"""Share of the transactions whose receipt the wallet requests before it sends the next one."""
FINAL_REJECTIONS: Final = ("nonce too low", "underpriced")


class _Accepted(NamedTuple):
    """A transaction, with the ingress's process and the pools' version at the time it was sent."""

    raw: bytes
    hash: str
    ingress: object
    pools_version: object


class Wallets:
    """Sends signed transfers through the rpc-nodes in turn, reads `pending`, and listens for drop notices.

    On a rewindable chain it also reverts to snapshots. A rewind there discards transactions and frees their nonces by
    design, so only one rule applies: once the wallets stop, every `pending` nonce comes down to the sealed one.

    The ingress and the pools back each other up. If the pools may have lost a transaction, and the ingress hangs or
    has restarted, its nonce can be offered again, and the wallet resends it. `pools_version` changes whenever the pools
    may have lost one.

    After a rewind, an ingress resends only what was sealed since it started, and the leader's pool may never have had
    the discarded block. The wallet therefore resends such a transaction too, if it still waits at the end of the run.
    """

    def __init__(
        self,
        network: Network,
        platform: Platform,
        rpc_urls: Sequence[str],
        ingress_url: str,
        record: EventRecorder,
        rewindable: bool,
        pools_version: Callable[[], object],
    ) -> None:
        self.sending = True
        """Whether the wallets start new transactions."""
        self.discarded: Container[str] = ()
        """The transactions that only discarded blocks have, once `sending` has ended."""
        self.skips_unverified_reads = False
        """Whether `pending` is not read from a node that cannot tell yet if a rewind has discarded its blocks."""
        self._network = network
        self._platform = platform
        self._record = record
        self._rewindable = rewindable
        self._ingress = network.slots[split_url(ingress_url)[0]]
        self._pools_version = pools_version
        self._nodes = [platform.rpc_client(url, timeout_s=CALL_S_MAX) for url in rpc_urls]
        self._drop_notices = platform.forwarding_client(ingress_url, lambda up: None, on_dropped=self._on_dropped)
        self._accepted: dict[str, str] = {}  # transaction hash → description
        self._dropped: set[str] = set()
        self._reuses: list[tuple[str, str]] = []  # (hash of the transaction that has the nonce, description)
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
        return [text for each, text in self._accepted.items() if each not in sealed and each not in self._dropped]

    def is_settled(self, sealed: Container[str]) -> bool:
        """Return whether no transaction is waited for any more."""
        return not self._nonces_ahead and not self._unresolved(sealed)

    def violations(self, sealed: Container[str]) -> Iterator[Violation]:
        """Check the wallets' rules against the hashes of the finally sealed transactions."""
        for tx_hash, text in self._reuses:
            if tx_hash not in self._dropped or tx_hash in sealed:  # a reported drop frees the nonce
                yield Violation(NONCE_REUSED, text)
        for (node, address), reading in self._nonces_ahead.items():
            yield Violation(NONCE_SKIPPED, f"{_name_of(node)} offers {data(address)[:8]} {reading or 'no nonce'}")
        for text in self._unresolved(sealed):
            yield Violation(VANISHED_TRANSACTION, f"{text} was neither included nor reported as dropped")

    def _on_dropped(self, tx_hash: bytes, reason: str) -> None:
        self._dropped.add(data(tx_hash))

    async def _run_wallet(self, account: FundedAccount) -> None:
        draw = self._platform.random_float
        now = self._platform.monotonic
        used: dict[int, _Accepted] = {}  # by nonce
        nodes = cycle(self._nodes)
        values = count(1)  # makes two transactions with one nonce differ
        while self.sending:
            await asyncio.sleep(PAUSE_S_MAX * draw() ** 2)
            node = next(nodes)
            asked_at = now()
            try:
                nonce = to_int(await node.call("eth_getTransactionCount", data(account.address), "pending"))
            except (RpcNoResponse, RpcRejected):
                continue
            if (earlier := used.get(nonce)) is not None and earlier.hash not in self._dropped:
                if not self._could_ingress_report(earlier, asked_at) and earlier.pools_version != self._pools_version():
                    await self._send(earlier.raw, node)
                else:
                    text = f"at {now():.3f} s {_name_of(node)} offered the nonce of {self._accepted[earlier.hash]}"
                    self._reuses.append((earlier.hash, text))
                continue
            raw = sign_transaction(
                account.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, to=account.address, value=next(values)
            )
            tx_hash = data(keccak256(raw))
            self._record(history.TransactionSent(now(), tx_hash))
            sent = _Accepted(raw, tx_hash, self._ingress.process, self._pools_version())
            accepted_by = await self._send(raw, node)
            if accepted_by is None:
                continue
            if not self._rewindable:
                used[nonce] = sent
                self._accepted[tx_hash] = (
                    f"{tx_hash} (nonce {nonce} of {data(account.address)[:8]}, "
                    f"accepted by {_name_of(accepted_by)} at {now():.3f} s)"
                )
            self._record(history.TransactionAcknowledged(now(), tx_hash))
            if draw() < RECEIPT_SHARE:
                await self._request_receipt(accepted_by, tx_hash)
        for node in self._nodes if self._rewindable else ():
            await self._wait_for_sealed_nonce(node, account.address)
        while True:  # the end of the run is the limit
            await asyncio.sleep(RESEND_DISCARDED_S)
            for each in used.values():
                if each.hash in self.discarded and each.ingress is not self._ingress.process:
                    await self._send(each.raw, next(nodes))

    def _could_ingress_report(self, sent: _Accepted, asked_at: float) -> bool:
        """Return whether the ingress process that got the transaction has been running ever since `asked_at`."""
        process = self._ingress.process
        return process is not None and process is sent.ingress and not process.paused and process.woken_at < asked_at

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

    async def _send(self, raw: bytes, node: RpcClient) -> RpcClient | None:
        """Send a transaction until its outcome is known. Return the node that accepted it, or None if rejected."""
        while True:
            try:
                await node.call("eth_sendRawTransaction", data(raw))
                return node
            except RpcRejected as rejected:
                if "already known" in rejected.message:
                    return node
                if any(text in rejected.message for text in FINAL_REJECTIONS):
                    return None
            except RpcNoResponse:
                pass
            await asyncio.sleep(RETRY_S)
            node = self._nodes[(self._nodes.index(node) + 1) % len(self._nodes)]

    async def _request_receipt(self, node: RpcClient, tx_hash: str) -> None:
        with suppress(RpcNoResponse, RpcRejected):
            receipt = await node.call("eth_getTransactionReceipt", tx_hash)
            if receipt is not None:
                number = to_int(receipt["blockNumber"])
                self._record(history.TransactionPreconfirmed(self._platform.monotonic(), tx_hash, number))

    async def _revert_to_snapshots(self) -> None:
        for node in self._nodes if self._rewindable else ():
            with suppress(RpcNoResponse, RpcRejected):
                await asyncio.sleep(REVERT_STEP_S_MAX * self._platform.random_float())
                snapshot = await node.call("evm_snapshot", timeout_s=REVERT_S_MAX)
                await asyncio.sleep(REVERT_STEP_S_MAX * self._platform.random_float())
                if self.sending:
                    await node.call("evm_revert", snapshot, timeout_s=REVERT_S_MAX)

    async def _read_pending(self, node: RpcClient) -> None:
        name = _name_of(node)
        slot = self._network.slots[name]
        process = None
        while True:
            await asyncio.sleep(READ_S)
            if self.skips_unverified_reads and slot.component and slot.component.follower.machine.disputable_number:
                continue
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
            assert latest, f"{name} returned no latest block: {responses[0]}"
            number = to_int(pending["number"]) if pending else None
            hashes = tuple(pending["transactions"]) if pending else ()
            self._record(history.PendingRead(now, name, to_int(latest["number"]), number, hashes))


def _name_of(node: RpcClient) -> str:
    return split_url(node.url)[0]
