"""Delays transactions in nine ways, and checks that Jaeger alone names each cause. The argument is a cluster's name.

It imports no test module, so that it can be copied to the head of a deployed cluster.
"""

import json
import sys
import time
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from typing import NamedTuple
from urllib.parse import urlsplit

from flashblocks.chaos.api import connect
from flashblocks.cli.trace.command import as_json
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.tracing.reader import select_trace
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import request_object

HOLD_S = 2.5
NOTICEABLE_S = 0.45
ATTEMPTS_MAX = 5
WAIT_S_MAX = 45.0
POLL_S = 0.1
TICK_S = 0.02
BURN_GAS = b"\xfe"  # an invalid instruction
STREAM_CAUSES = ("no flashblocks", "failover", "slow peer")  # whichever took longest


class Case(NamedTuple):
    """A delayed transaction, the main causes that its trace may name, and parts of the names of its waits."""

    tx_hash: str
    causes: tuple[str, ...]
    waits: tuple[str, ...]
    duration_s_min: float = 0.0


def poll(read, describe):
    deadline = time.monotonic() + WAIT_S_MAX
    while not (found := read()):
        assert time.monotonic() < deadline, describe()
        time.sleep(POLL_S)
    return found


class Injector:
    def __init__(self, chain):
        self.chain = chain
        self.account = chain.accounts[0]
        self.nonce = to_int(chain.call("eth_getTransactionCount", self.account.address, "pending"))

    def sign(self, **fields):
        fields = {"to": to_bytes(self.account.address), **fields}
        key = to_bytes(self.account.private_key)
        self.nonce += 1
        return data(sign_transaction(key, chain_id=self.chain.chain_id, nonce=self.nonce - 1, **fields))

    def send(self, raw):
        return self.chain.call("eth_sendRawTransaction", raw)

    def confirm(self, tx_hash):
        poll(lambda: self.chain.call("eth_getTransactionReceipt", tx_hash), lambda: f"{tx_hash} has no receipt")
        return tx_hash

    def send_during(self, inject):
        """Send a transaction during a fault, and return its hash. Try again if the chain had recovered by then."""
        for _ in range(ATTEMPTS_MAX):
            raw = self.sign()
            fault = inject()
            started_at = time.monotonic()
            tx_hash = self.confirm(self.send(raw))
            waited_s = time.monotonic() - started_at
            fault.wait()
            self.chain.wait_until_healthy()
            if waited_s >= NOTICEABLE_S:
                return tx_hash
        raise AssertionError("the fault delayed no transaction")

    def hung_rpc_node(self):
        body = json.dumps(request_object("eth_sendRawTransaction", self.sign()))
        with closing(HTTPConnection(urlsplit(self.chain.url).netloc, timeout=WAIT_S_MAX)) as connection:
            with self.chain.hang("rpc-0"):
                connection.request("POST", "/", body, {"Content-Type": "application/json"})
                time.sleep(HOLD_S)
            tx_hash = self.confirm(json.load(connection.getresponse())["result"])
        self.chain.wait_until_healthy()
        waits = ("rpc-0 to read the request", "fault hang rpc-0", "during stall")
        return Case(tx_hash, ("socket queue",), waits, HOLD_S - TICK_S)

    def nonce_gap(self):
        first, second = self.sign(), self.sign()
        tx_hash = self.send(second)
        time.sleep(HOLD_S)
        self.send(first)
        return Case(self.confirm(tx_hash), ("nonce gap",), ("an earlier nonce",), HOLD_S)

    def _sign_burners(self, count):
        """Return transactions that each fill a flashblock."""
        return [self.sign(to=None, data=BURN_GAS, gas_limit=14_000_000) for _ in range(count)]

    def low_fee_cap(self):
        """The ingress rejects a fee cap below the base fee, so the base fee must rise while the transaction waits."""
        burners = self._sign_burners(13)
        base_fee = to_int(self.chain.call("eth_getBlockByNumber", "pending", False)["baseFeePerGas"])
        hashes = [self.send(raw) for raw in (self.sign(max_fee_per_gas=base_fee), *burners)]
        return Case(self.confirm(hashes[0]), ("low fee cap",), ("a lower base fee",))

    def full_flashblocks(self):
        hashes = [self.send(raw) for raw in self._sign_burners(15)]
        return Case(self.confirm(hashes[-1]), ("full flashblocks",), ("room in a flashblock",))

    def hung_ingress(self):
        tx_hash = self.send_during(lambda: self.chain.hang("ingress-0", seconds=HOLD_S))
        return Case(tx_hash, ("slow peer",), ("for ingress-0 (send)", "fault hang ingress-0"))

    def _hang_in_leader(self, component):
        names = []

        def inject():
            names.append(self.chain.leader().name)
            return self.chain.hang(names[-1], component, seconds=HOLD_S)

        return self.send_during(inject), f"{names[-1]}/{component}"

    def hung_builder(self):
        tx_hash, name = self._hang_in_leader("builder")
        return Case(tx_hash, STREAM_CAUSES, (f"for {name} (send)", f"fault hang {name}", "during stall"))

    def failover(self):
        tx_hash, name = self._hang_in_leader("conductor")
        return Case(tx_hash, ("failover",), ("for failover", f"fault hang {name}"))

    def lost_quorum(self):
        tx_hash = self.send_during(lambda: self.chain.hang(self.chain.followers(), "conductor", seconds=2 * HOLD_S))
        return Case(tx_hash, STREAM_CAUSES, ("fault hang sequencer-",))

    def restarted_proxies(self):
        tx_hash = self.send_during(lambda: self.chain.kill(["proxy-0", "proxy-1"]))
        return Case(tx_hash, ("no flashblocks",), ("the next flashblock", "restart proxy-"))


def search(jaeger, service, tags):
    """Return the ids of the traces that the search form of Jaeger's UI finds."""
    return {span.trace_id for span in jaeger._search(service, "", tags, limit=200)}


def read_trace(jaeger, case):
    root = jaeger.find_send_span(case.tx_hash)
    return None if root is None else as_json(select_trace(jaeger.by_id(root.trace_id), root.trace_id), None)


def is_named(trace, case):
    if trace is None or trace["cause"] not in case.causes or trace["duration_ms"] < 1000 * case.duration_s_min:
        return False
    return all(any(part in wait["name"] for wait in trace["waits"]) for part in case.waits)


def describe(title, trace, case):
    found = trace and (trace["duration_ms"], trace["cause"], [wait["name"] for wait in trace["waits"]])
    return f"{title}: {found}" + ("" if is_named(trace, case) else f", but expected {case}")


def check_searches(jaeger, trace):
    """Check that the sender and each wait find the trace, and that each link leads to a trace."""
    sender = trace["spans"][0]["attributes"]["tx.sender"]
    assert trace["trace_id"] in search(jaeger, "rpc-node", {"tx.sender": sender})
    for wait in trace["waits"]:
        services = ("rpc-node", "ingress", "builder")
        assert any(trace["trace_id"] in search(jaeger, each, {"wait.cause": wait["cause"]}) for each in services)
        if linked := wait["trace_id"]:
            poll(partial(jaeger.by_id, linked), partial("{} leads nowhere".format, wait))
            assert trace["trace_id"] in search(jaeger, "rpc-node", {"wait.trace_id": linked})


def check(jaeger, cases):
    def describe_all():
        return "\n".join(describe(title, read_trace(jaeger, case), case) for title, case in cases.items())

    poll(lambda: all(is_named(read_trace(jaeger, case), case) for case in cases.values()), describe_all)
    print(describe_all())
    for case in cases.values():
        check_searches(jaeger, read_trace(jaeger, case))


def main(name):
    with connect(name) as chain:
        chain.wait_until_healthy()
        injector = Injector(chain)
        causes = (
            *(injector.hung_rpc_node, injector.nonce_gap, injector.low_fee_cap, injector.full_flashblocks),
            *(injector.hung_ingress, injector.hung_builder, injector.failover, injector.lost_quorum),
            injector.restarted_proxies,
        )
        cases = {inject.__name__: inject() for inject in causes}
        with chain.checked() as report:
            chain.hang("rpc-0", seconds=HOLD_S).wait()
        slowest = report.result.slowest_transaction
        assert slowest.trace_id and report.result.silent_block.trace_id, report
        cases["slowest of a report"] = Case(slowest.transaction, ("socket queue", "no flashblocks"), ("hang rpc-0",), 1)
        jaeger = Jaeger(chain.target.endpoints().jaeger)
        check(jaeger, cases)
        assert jaeger.find_send_span(slowest.transaction).trace_id == slowest.trace_id
    return cases


if __name__ == "__main__":
    main(sys.argv[1])
