import pytest

from flashblocks.network_faults import rpc
from flashblocks.network_faults.rpc import (
    FROZEN_S,
    RECEIPT,
    SEND,
    SEND_SYNC,
    STALLED_S,
    ZERO_HASH,
    Call,
    Heights,
    RpcFaults,
)
from flashblocks.network_faults.selection import Selection
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.keccak import keccak256

SEALED_HASH = "0x" + "ab" * 32
TX_HASH = data(keccak256(b"\x01"))


class Client:
    """Makes calls through the faults. `forwarded` has the parameters that reached the node."""

    def __init__(self, *names, rate=1.0):
        self.faults = RpcFaults(Selection(names, rate))
        self.latest, self.safe, self.now = 100, 90, 0.0
        self.forwarded = []
        self.injected = []

    def call(self, method, *params, result=None):
        call = Call(method, list(params), Heights(0, self.latest, self.safe, None), self.injected)
        self.faults.before(call, self.now)
        if call.result is not None:
            return call.result
        self.forwarded.append(call.params)
        return self.faults.after(call, result)

    def block_read(self, method, *params):
        self.call(method, *params)
        return self.forwarded[-1][-1]

    def receipt(self, number, block_hash=ZERO_HASH, tx_hash=TX_HASH):
        fields = {"blockNumber": hex(number), "blockHash": block_hash, "transactionHash": tx_hash}
        receipt = {**fields, "gasUsed": "0x5208", "cumulativeGasUsed": "0x5208", "logs": [fields]}
        return self.call(RECEIPT, tx_hash, result=receipt)


def test_stale_state_is_from_before_the_receipt_even_just_after_its_seal():
    client = Client("stale-state")
    client.receipt(101)
    for client.latest, expected in ((100, 100), (101, 100), (102, 102)):
        assert client.block_read("eth_call", {}, "pending") == hex(expected)
    assert client.block_read("eth_getStorageAt", "0x", "0x0", "pending") == hex(102)
    assert client.block_read("eth_getBalance", "0x", "0x65") == "0x65"


def test_lagging_node_takes_the_height_back_and_still_lets_it_advance():
    client = Client("lagging-node")
    heights = []
    for client.latest in (100, 100, 101, 104):
        heights.append(int(client.call("eth_blockNumber", result=hex(client.latest)), 16))
    assert heights == [100, 99, 101, 100]


def test_lagging_node_lacks_the_newest_blocks_and_their_logs():
    client = Client("lagging-node")
    assert client.call("eth_getBlockByNumber", "0x64", False, result={"number": "0x64"}) is None
    assert client.call("eth_getBlockByNumber", "0x62", False, result={"number": "0x62"}) == {"number": "0x62"}
    logs = [{"blockNumber": "0x62"}, {"blockNumber": "0x63"}]
    assert client.call("eth_getLogs", {"fromBlock": "0x62"}, result=logs) == logs[:1]
    with pytest.raises(RpcError, match="unknown block"):
        client.call("eth_getLogs", {"blockHash": SEALED_HASH}, result=logs[1:])
    assert client.injected == ["lagging-node"] * 3


def test_receipt_vanishes_until_it_is_sealed():
    client = Client("vanishing-receipt")
    assert client.receipt(101) is not None
    assert client.receipt(101) is client.receipt(101) is None
    assert client.receipt(101, SEALED_HASH)["blockHash"] == SEALED_HASH


def test_receipt_that_is_first_seen_just_after_its_seal_vanishes_once():
    client = Client("vanishing-receipt")
    seen = [client.receipt(100, SEALED_HASH) for _ in range(3)]
    assert [each and each["blockHash"] for each in seen] == [ZERO_HASH, None, SEALED_HASH]


def test_changed_receipt_is_corrected_by_the_seal_and_old_receipts_are_left_alone():
    client = Client("changed-receipt")
    preconfirmed = client.receipt(101)
    assert preconfirmed == client.receipt(101)
    sealed = client.receipt(101, SEALED_HASH)
    assert (preconfirmed["gasUsed"], preconfirmed["logs"]) == (hex(23_100), [])
    assert (sealed["gasUsed"], len(sealed["logs"])) == (hex(21_000), 1)
    assert client.receipt(50, SEALED_HASH, "0x02")["gasUsed"] == hex(21_000)


def test_pending_freezes_and_safe_stalls_until_they_leap():
    client = Client("frozen-pending", "stalled-safe")
    seen = []
    for client.now, client.latest, client.safe in ((0, 100, 90), (FROZEN_S - 1, 104, 96), (STALLED_S, 115, 108)):
        seen.append([int(client.block_read("eth_getBlockByNumber", tag), 16) for tag in ("pending", "safe")])
    assert seen == [[100, 90], [100, 90], [115, 108]]
    assert client.block_read("eth_getBlockByNumber", "finalized") == "finalized", "the node has none yet"
    assert client.block_read("eth_getLogs", {"toBlock": "safe"}) == {"toBlock": hex(108)}


@pytest.mark.parametrize(("fault", "code"), [("rate-limit", -32016), ("unavailable", -32011)])
def test_refused_call_does_not_reach_the_node(fault, code):
    client = Client(fault)
    with pytest.raises(RpcError) as refusal:
        client.call(SEND, "0x01")
    assert (refusal.value.code, client.forwarded) == (code, [])


def test_lost_response_reaches_the_node():
    client = Client("lost-response")
    with pytest.raises(RpcError, match="gateway timeout"):
        client.call(SEND, "0x01", result=TX_HASH)
    assert client.forwarded == [["0x01"]]


def test_dropped_send_gets_through_when_it_is_sent_again():
    client = Client("dropped-send")
    assert (client.call(SEND, "0x01"), client.forwarded) == (TX_HASH, [])
    client.call(SEND, "0x01")
    assert client.forwarded == [["0x01"]]
    with pytest.raises(RpcError) as timeout:
        client.call(SEND_SYNC, "0x02")
    assert (timeout.value.code, client.forwarded) == (4, [["0x01"]])


def test_program_that_is_run_again_gets_the_same_faults():
    client = Client("stale-state", rate=0.5)

    def run(ids):
        return [client.faults.on_request_id(each) or client.block_read("eth_call", {}, "pending") for each in ids]

    assert run(range(30)) == run(range(30))
    assert len(set(run([0] * 30))) == 2, "a program that uses one id for every call still gets a mixture"


def refusals(client, ids):
    found = []
    for each in ids:
        client.faults.on_request_id(each)
        try:
            client.call("eth_chainId")
            found.append(False)
        except RpcError:
            found.append(True)
    return found


@pytest.mark.parametrize(("earlier", "ids"), [([], range(3)), ([], range(1, 4)), ([1], range(10)), (["a"], range(10))])
def test_short_program_and_one_after_a_single_call_get_the_same_faults_again(earlier, ids):
    client = Client("rate-limit", rate=0.5)
    expected = refusals(Client("rate-limit", rate=0.5), ids)
    refusals(client, earlier)
    runs = [refusals(client, ids) for _ in range(4)]
    assert runs[1:] == [expected] * 3
    assert runs[0] == expected or earlier == ["a"]


def test_concurrent_retries_are_not_refused_for_ever():
    assert False in refusals(Client("rate-limit", rate=0.95), [0, 1] * 100)


def test_send_is_dropped_again_in_a_rerun():
    client = Client("dropped-send")
    for _ in range(3):
        refusals(client, range(2))
        client.call(SEND, "0x01")
    assert ["0x01"] not in client.forwarded


def test_memory_of_transactions_is_bounded(monkeypatch):
    monkeypatch.setattr(rpc, "TRANSACTIONS_MAX", 2)
    client = Client("dropped-send")
    for raw in ("0x01", "0x02", "0x03", "0x01"):
        client.call(SEND, raw)
    assert client.forwarded == [], "the first one was forgotten, and so dropped again"
