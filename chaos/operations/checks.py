"""The checks after each step: the chain advances and keeps its blocks and preconfirmations, and all nodes agree."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from flashblocks.actors.cluster.client import EXECUTION_CLIENTS
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.rolling import RollingChecker
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.chaos.history import ConnectionChanged, HistoryEvent, RecordingEnded, RewindAnnounced
from flashblocks.chaos.operations.cluster import CALL_S_MAX, POLL_S, Block, OperatedCluster
from flashblocks.chaos.operations.shell import Violation
from flashblocks.chaos.target import DrillError

STREAM = "the stream"
VIOLATIONS_SHOWN = 3


class ChainChecker:
    """Remembers the sealed blocks that users have seen since the last check. Their hashes cover all earlier ones."""

    def __init__(self, cluster: OperatedCluster) -> None:
        self._cluster = cluster
        self._sealed: dict[int, str] = {}
        self._is_going_back = False
        self.preconfirmations = RollingChecker()
        self._stream_url = ""
        self._subscription: asyncio.Task[None] | None = None

    @property
    def newest(self) -> Block:
        """The newest block that must never change."""
        return Block(*max(self._sealed.items()))

    async def watch(self) -> None:
        """Record the stream and the rpc-node's head until cancelled; the head not while the chain may be going back."""
        try:
            while True:
                with suppress(RpcRejected, RpcNoResponse, DrillError):  # the node or the cluster is down
                    self._subscribe()
                    head = await self._cluster.block(self._cluster.rpc_url, "latest")
                    if not self._is_going_back:
                        self.record(head)
                await asyncio.sleep(POLL_S)
        finally:
            self._unsubscribe()

    def _subscribe(self) -> None:
        """Follow the first proxy, whose address a restart may have changed."""
        url = f"{self._cluster.target.endpoints().stream[0]}?announce=true"
        if url != self._stream_url:
            self._unsubscribe()
            self._stream_url = url
            subscriber = Subscriber(STREAM, [url], self._on_stream_event, frames=False, resumes=False)
            self._subscription = asyncio.create_task(subscriber.run())

    def _unsubscribe(self) -> None:
        if self._subscription is not None:
            self._subscription.cancel()
            self.preconfirmations.record(ConnectionChanged(time.time(), STREAM, False, resumes=False))
        self._subscription, self._stream_url = None, ""

    def _on_stream_event(self, event: HistoryEvent) -> None:
        if not isinstance(event, RewindAnnounced):  # only the rewinds that a step has asked for excuse a loss
            self.preconfirmations.record(event)

    def record(self, block: Block) -> None:
        """Remember a sealed block."""
        self._sealed.setdefault(block.number, block.hash)

    def expect_going_back(self) -> None:
        """Stop recording until the next check has passed, because nodes follow a rewind one by one."""
        self._is_going_back = True

    def went_back_to(self, block: Block) -> None:
        """Forget the blocks that an announced rewind or a restore has replaced."""
        self._sealed = {block.number: block.hash}
        self.preconfirmations.forget_above(block.number)
        self._unsubscribe()  # so that no flashblock of a replaced block arrives later

    async def check(self) -> None:
        """Raise `Violation` unless the chain seals a new transaction on the known blocks, and every node follows."""
        with _described_as("the chain does not advance"):
            await self._seal_a_transaction()
        with _described_as("the nodes do not agree"):
            await self._wait_for_agreement()
        with _described_as("a sealed block has changed"):
            await self._cluster.wait_until(self._compare_sealed_blocks)
        with _described_as("the stream and the chain differ"):
            self.preconfirmations.record(RecordingEnded(time.time()))
            await self._cluster.wait_until(self._compare_preconfirmations)
        with _described_as("`status` reports a healthy cluster as unhealthy"):
            await self._cluster.wait_until(self._status_problem)
        self._is_going_back = False

    async def _seal_a_transaction(self) -> None:
        cluster = self._cluster
        endpoints = cluster.target.endpoints()
        account = endpoints.accounts[-1]
        sender = Sender(endpoints.chain_id, account.address, account.private_key)
        nonces: list[int] = []

        async def problem() -> str:
            call = partial(cluster.target.client(cluster.rpc_url).call, timeout_s=CALL_S_MAX)
            sender.nonce = int(await call("eth_getTransactionCount", sender.address, "latest"), 16)
            nonces.append(sender.nonce)
            if sender.nonce > min(nonces):
                return ""
            # The same nonce always gives the same bytes, so a transaction that a rewind returned is not in the way.
            raw, nonce = sender.sign(to=bytes.fromhex(sender.address[2:]))
            try:
                await call("eth_sendRawTransaction", "0x" + raw.hex())
            except RpcRejected as error:
                return f"a transaction with nonce {nonce} is not sealed; sending it again gives: {error}"
            return f"a transaction with nonce {nonce} is accepted, but not sealed"

        await cluster.wait_until(problem)

    async def _wait_for_agreement(self) -> None:
        cluster = self._cluster
        heads: list[Block] = []

        async def problem() -> str:
            head = await cluster.chain_block("latest")
            heads.append(head)
            members = (await cluster.configuration()).members
            nodes = {each.name: each.http for each in cluster.target.endpoints().rpc_nodes}
            for group in cluster.target.groups():
                if group.name in members:  # an unfinished `scale` leaves groups that follow no chain
                    nodes |= {f"{group.name}/{each}": group.actors[each].rpc for each in EXECUTION_CLIENTS}
            for name, url in nodes.items():
                own = await cluster.block(url, "latest")
                if own.number < min(heads).number or own != await cluster.chain_block(own.number):
                    return f"{name} is at block {own.number} {own.hash}, and the leader at {head.number} {head.hash}"
            return ""

        await cluster.wait_until(problem)

    async def _compare_sealed_blocks(self) -> str:
        cluster = self._cluster
        sealed = sorted(self._sealed.items())
        earliest, head = await cluster.chain_block("earliest"), await cluster.chain_block("latest")
        for number, block_hash in sealed:
            if number > head.number:
                return f"block {number} was sealed, but the chain is at block {head.number}"
            if number >= earliest.number and (found := await cluster.chain_block(number)).hash != block_hash:
                raise Violation(f"block {number} was {block_hash}, and is now {found.hash}")
        self._sealed = {head.number: head.hash}
        return ""

    async def _compare_preconfirmations(self) -> str:
        cluster, checker = self._cluster, self.preconfirmations
        head = (await cluster.chain_block("latest")).number
        url = (await cluster.leader()).actors["fallback-el"].rpc
        for number in checker.missing_blocks(head):
            (block,) = await cluster.target.read_blocks("the leader", url, number, number)
            checker.record(block)
        if violations := checker.update():
            raise Violation("; ".join(f"{each.rule}: {each.text}" for each in violations[:VIOLATIONS_SHOWN]))
        return "" if checker.is_complete(head) else "; ".join(checker.doubts()) or "blocks remain to be read"

    async def _status_problem(self) -> str:
        outcome = await self._cluster.shell.run("status", "--name", self._cluster.name, listed=False)
        return "" if outcome.succeeded else f"it exits with {outcome.status}: {outcome.message}"


@contextmanager
def _described_as(rule: str) -> Iterator[None]:
    try:
        yield
    except Violation as error:
        raise Violation(f"{rule}: {error}") from None
