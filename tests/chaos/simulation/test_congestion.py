"""The production components on a chain that the batcher throttles to 40 transfers a second, while 100 are offered."""

import asyncio
from collections import Counter

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.rpc.fee_history import TIP_WEI_DEFAULT
from flashblocks.wire.hexadecimal import data, to_int
from flashblocks.wire.jsonrpc import RpcError
from tests.chaos.simulation.scenario import DefaultScenario, require

CROWD, BIDDER, REPLACER, GAPPED = (account.private_key for account in TEST_ACCOUNTS[-5:-1])
WITHOUT_FUNDS = b"\x07" * 32
BUSY_MESSAGE = "the chain is busy: transactions are arriving faster than it can include them; try again"
GAP_MESSAGE = "the chain is busy: an earlier nonce of this sender is missing; send it first, then try again"


def transfer(key, nonce, tip=TIP_WEI_DEFAULT, fee_cap=None):
    fees = {"max_fee_per_gas": fee_cap or 10_000 * tip, "max_priority_fee_per_gas": tip}
    return data(sign_transaction(key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, to=b"\x11" * 20, **fees))


class Congestion(DefaultScenario):
    def __enter__(self):
        super().__enter__()
        self.nodes = [self.network.slots[name] for name in RPC_NODES]
        self.accepted, self.errors, self.is_crowded = [], Counter(), True
        with self.clock.as_running_loop():
            for node in self.nodes:
                node.is_kept_down = False
                node.start()
        self.call(self.leader, "miner_setMaxDASize", "0x0", hex(8_000))
        self.wait(1.5)
        self.prepare()
        with self.clock.as_running_loop():
            self.nodes[0].process.spawn(self._send_crowd())
        require(self.until(lambda: self.errors, 4.0), "the chain is overloaded")
        return self

    def prepare(self):
        self.crowd_fees = ()

    async def _send_crowd(self):
        while self.is_crowded:
            pause = asyncio.ensure_future(asyncio.sleep(0.01))
            raw = transfer(CROWD, len(self.accepted), *self.crowd_fees)
            try:
                self.accepted.append(await self.nodes[0].component.server.call("eth_sendRawTransaction", [raw]))
            except RpcError as error:
                self.errors[error.message] += 1
            await pause

    def ask(self, method, *params, node=0):
        """Return an rpc-node's result, or its error's message."""
        results = []

        async def call():
            try:
                results.append(await self.nodes[node].component.server.call(method, list(params)))
            except RpcError as error:
                results.append(error.message)

        with self.clock.as_running_loop():
            self.nodes[node].process.spawn(call())
        require(self.until(lambda: results, 7.0), "the rpc-node responds")
        return results[0]

    def suggestions(self, node):
        """Return the tip according to each of the two methods."""
        price, base_fee = (to_int(self.ask(method, node=node)) for method in ("eth_gasPrice", "eth_baseFee"))
        return [to_int(self.ask("eth_maxPriorityFeePerGas", node=node)), price - base_fee]

    def preconfirmation_s(self, raw):
        sent_at = self.clock.now
        assert self.ask("eth_sendRawTransactionSync", raw)["status"] == "0x1"
        return self.clock.now - sent_at


@pytest.mark.extended
def test_suggested_tip_rises_and_a_transaction_that_pays_it_goes_first_also_after_a_failover():
    with Congestion() as s:
        tip = TIP_WEI_DEFAULT * 11 // 10
        assert s.suggestions(node=0) == s.suggestions(node=1) == [tip] * 2, "the second node has had no sends"
        assert max(s.preconfirmation_s(transfer(BIDDER, nonce, tip)) for nonce in range(3)) < 0.5

        assert s.ask("eth_sendRawTransaction", transfer(REPLACER, 0)).startswith("0x")
        assert s.preconfirmation_s(transfer(REPLACER, 0, tip)) < 0.5
        assert s.ask("eth_sendRawTransaction", transfer(WITHOUT_FUNDS, 0, 1_000 * tip)).startswith("insufficient funds")
        assert s.ask("eth_sendRawTransaction", transfer(GAPPED, 5, 1_000 * tip)) == GAP_MESSAGE
        assert s.suggestions(node=0) == [tip] * 2

        s.act("kill", s.leader)
        assert s.preconfirmation_s(transfer(BIDDER, 3, tip)) < 1.0
        assert s.preconfirmation_s(transfer(BIDDER, 4, tip)) < 0.5

        s.is_crowded = False
        s.wait(0.1)
        assert s.until(lambda: s.is_streamed(s.accepted[-1]), 5.0)
        assert set(s.errors) == {BUSY_MESSAGE}
        s.wait(3.0)
        assert s.suggestions(node=0) == s.suggestions(node=1) == [TIP_WEI_DEFAULT] * 2


class CongestionWithCappedFees(Congestion):
    """The crowd's fee cap limits its tip, and a transaction that came through the first rpc-node waits behind a gap."""

    def prepare(self):
        fee_cap = to_int(self.ask("eth_baseFee")) + TIP_WEI_DEFAULT
        self.crowd_fees = fee_cap, fee_cap
        require(self.ask("eth_sendRawTransaction", transfer(GAPPED, 5)).startswith("0x"), "the transaction waits")


@pytest.mark.extended
def test_replacements_and_resends_get_the_answers_of_a_quiet_chain_at_every_port():
    def send(node, tip):
        return s.ask("eth_sendRawTransaction", transfer(GAPPED, 5, tip), node=node)

    with CongestionWithCappedFees() as s:
        tip = TIP_WEI_DEFAULT
        assert s.suggestions(node=0)[0] == pytest.approx(1.1 * tip, rel=0.05), "the effective tip counts"
        with s.clock.as_running_loop():  # bids that overload the second rpc-node too
            for nonce in range(300):
                raw = transfer(BIDDER, nonce, 10 * tip)
                s.nodes[1].process.spawn(s.nodes[1].component.server.call("eth_sendRawTransaction", [raw]))
        s.wait(1.4)
        s.nodes.append(s.network.slots[INGRESS])
        for node in (1, 0, 2):
            assert send(node, tip) == "already known"
            assert send(node, tip * 105 // 100) == "replacement transaction underpriced"
            tip += tip // 4
            assert send(node, tip).startswith("0x")
            s.wait(0.3)
