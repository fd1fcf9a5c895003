"""On a real cluster, a slow transaction names its cause, and the calls of a batch wait together."""

import json
import os
import urllib.request

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.actors.rpc_node.sender import SYNC_TIMED_OUT
from flashblocks.chaos.api import connect
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import request_object
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks, running_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(400)]

NAME = f"slow-{os.getpid()}"


def run(*words):
    return flashblocks(*words, "--name", NAME, root=run_root(), check=False)


@pytest.fixture(scope="module")
def chain():
    with running_cluster("--groups", "3", "--no-page", name=NAME), connect(NAME) as chain:
        yield chain


def sign(chain, key, nonce, to=bytes(20), value=1):
    fees = {"max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6}
    return sign_transaction(key, chain_id=chain.chain_id, nonce=nonce, to=to, value=value, **fees)


def send_batch(chain, transactions):
    calls = [request_object("eth_sendRawTransactionSync", data(raw)) for raw in transactions]
    request = urllib.request.Request(chain.url, json.dumps(calls).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=120) as response:
        return json.load(response)


def test_call_of_a_batch_does_not_wait_for_the_receipt_of_the_one_before(chain):
    """Without a quorum, each call times out. One after another, only five would start within the batch's 30 s."""
    key = TEST_ACCOUNTS[0].private_key
    responses = send_batch(chain, [sign(chain, key, nonce) for nonce in range(40)])
    assert [each.get("error") or each["result"]["status"] for each in responses] == ["0x1"] * 40
    first, second = chain.followers()
    with chain.hang(first, "conductor"), chain.hang(second, "conductor"):
        responses = send_batch(chain, [sign(chain, key, nonce) for nonce in range(40, 80)])
    assert [each["error"]["code"] for each in responses] == [SYNC_TIMED_OUT] * 40
    chain.wait_until_healthy()


def test_call_of_a_batch_may_spend_what_an_earlier_one_pays(chain):
    key = b"\7" * 32
    spending = sign(chain, key, 0)
    funding = sign(chain, TEST_ACCOUNTS[1].private_key, 0, decode_transaction(spending).sender, 10**18)
    responses = send_batch(chain, [funding, spending, sign(chain, key, 5)])
    assert [each.get("error", {}).get("code") for each in responses] == [None, None, 6]


def test_transaction_behind_a_nonce_gap_is_explained_and_counted(chain):
    tx_hash = chain.call("eth_sendRawTransaction", data(sign(chain, TEST_ACCOUNTS[2].private_key, 9)))
    done = run("trace", tx_hash)
    assert (done.returncode, "behind a nonce gap: it has nonce 9" in done.stderr) == (1, True), done.stderr
    wait_until(lambda: "Still waiting: 1, the oldest for" in run("trace", "summary").stdout)
    assert run("drop", tx_hash).returncode == 0


def test_transaction_that_waited_for_a_quorum_names_the_failover(chain):
    with chain.checked(gap_ms_max=1000) as report:
        old = chain.leader()
        follower = chain.followers()[0]
        with chain.hang(follower, "conductor"), chain.hang(old, "conductor"):
            tx_hash = chain.call("eth_sendRawTransaction", data(sign(chain, TEST_ACCOUNTS[3].private_key, 0)))
            assert "no group is sequencing" in run("trace", tx_hash).stderr
    assert [text.partition(":")[0] for text in report.violations] == ["outage"]
    *_, command = run("trace", tx_hash).stdout.partition("for the failover to epoch ")
    assert json.loads(run("trace", command.split()[3], "--json").stdout)["name"] == "failover"


def test_hung_rpc_node_breaches_every_service_level_although_the_stream_goes_on(chain):
    limits = {"wait_ms_p99_max": 3000, "wait_ms_max": 3000, "failed_share_max": 0, "unavailable_s_max": 3}
    with chain.checked(**limits) as report:
        chain.hang("rpc-0", seconds=7)
    assert [text.partition(":")[0] for text in report.violations] == list(limits), report
    assert report.result.unavailable_s > 6 and report.result.wait_ms_max > 6000


def test_new_leader_can_be_awaited_and_compared(chain):
    chain.wait_until_healthy()
    old = chain.leader()
    assert chain.transfer() == chain.leader(other_than=old) != old
    new = chain.kill_leader()
    assert new == chain.leader() and new == dict(new) and new.name == new["group"]
