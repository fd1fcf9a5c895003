"""web3.py, viem and ethers at `/public` of a running chain, with every fault, and the programs that they expose."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from web3 import Web3

from flashblocks.network_faults.rpc import EXTRA_GAS, RPC_FAULTS
from tests.clients.node_suite import needs_node

EXAMPLES = Path(__file__).parents[2] / "examples" / "unreliable"
RUN_S_MAX = 120
TRANSFER_GAS = 21_000

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(300)]


def funded_key(chain):
    """Return the key of a new account, whose funds are in a sealed block."""
    account = Web3().eth.account.create()
    chain.call("anvil_setBalance", account.address, hex(10**18))
    chain.call("anvil_mine", 3)
    return account.key.to_0x_hex()


def run_example(name, url, key):
    command = [sys.executable, EXAMPLES / name, url, key]
    return subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)


@pytest.mark.parametrize(
    ("program", "fault", "failure"),
    [
        ("swap", "stale-state", "the swap failed|execution reverted"),
        ("indexer", "lagging-node", "never indexed"),
        ("sender", "lost-response", "paid 2 times|paid 3 times"),  # the last one may not be preconfirmed yet
    ],
)
def test_naive_program_fails_under_its_fault_and_its_twin_does_not(flashblocks, program, fault, failure):
    for name in (f"{program}_naive.py", f"{program}.py"):
        done = run_example(name, flashblocks.url, funded_key(flashblocks))
        assert done.returncode == 0, done.stderr
    naive = run_example(f"{program}_naive.py", flashblocks.public_url(fault, rate=1), funded_key(flashblocks))
    assert naive.returncode == 1 and any(text in naive.stderr for text in failure.split("|")), naive.stderr
    twin = run_example(f"{program}.py", flashblocks.public_url(fault, rate=1), funded_key(flashblocks))
    assert twin.returncode == 0, twin.stderr


@needs_node
def test_ethers_with_a_user_agent_never_reuses_a_nonce(flashblocks, suite):
    url, key = flashblocks.public_url(), funded_key(flashblocks)
    command = ["node", suite.with_name("waits.mjs"), "ethers", url, key, "10", "my-app/1.0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
    assert (done.returncode, len(done.stdout.split())) == (0, 10), done.stderr


def observe_with_web3(url, key):
    """Do what `node/faults.mjs` does."""
    w3 = Web3(Web3.HTTPProvider(url))
    account, to = w3.eth.account.from_key(key), w3.eth.account.create().address
    seen = {"step": "read"}
    try:
        seen["heights"] = [w3.eth.get_block("latest")["number"] for _ in range(3)]
        w3.eth.get_block("safe")
        seen["step"] = "send"
        fields = {"to": to, "value": 1, "gas": TRANSFER_GAS, "gasPrice": 2 * w3.eth.gas_price, "chainId": 901}
        nonce = w3.eth.get_transaction_count(account.address, "pending")
        tx_hash = w3.eth.send_raw_transaction(account.sign_transaction({**fields, "nonce": nonce}).raw_transaction)
        seen["step"] = "wait"
        seen["gas_used"] = w3.eth.wait_for_transaction_receipt(tx_hash, timeout=8)["gasUsed"]
        response = w3.provider.make_request("eth_getTransactionReceipt", [tx_hash.to_0x_hex()])
        seen |= {"has_receipt": response["result"] is not None, "balance": w3.eth.get_balance(to, "pending")}
        seen["step"] = "done"
    except Exception as error:
        seen["error"] = str(error)
    return seen


GOOD_DAY = {"step": "done", "gas_used": TRANSFER_GAS, "has_receipt": True, "balance": 1}
EXPECTED = {
    "": GOOD_DAY,
    "stale-state": {**GOOD_DAY, "balance": 0},
    "lagging-node": GOOD_DAY,
    "vanishing-receipt": {**GOOD_DAY, "has_receipt": False},
    "changed-receipt": {**GOOD_DAY, "gas_used": TRANSFER_GAS + EXTRA_GAS},
    "frozen-pending": {**GOOD_DAY, "balance": 0},
    "stalled-safe": GOOD_DAY,
    "rate-limit": {"step": "read"},
    "unavailable": {"step": "read"},
    "lost-response": {"step": "send"},
    "dropped-send": {"step": "wait"},
}


@pytest.mark.parametrize("fault", ["", *RPC_FAULTS])
@pytest.mark.parametrize("library", ["web3.py", "viem", "ethers"])
def test_library_passes_the_fault_on_to_the_app(flashblocks, library, fault, request):
    url, key = flashblocks.public_url(fault, rate=1), funded_key(flashblocks)
    if library == "web3.py":
        seen = observe_with_web3(url, key)
    elif shutil.which("node") is None:
        pytest.skip("Node.js is not installed")
    else:
        command = ["node", request.getfixturevalue("suite").with_name("faults.mjs"), library, url, key]
        seen = json.loads(
            subprocess.run(command, capture_output=True, timeout=RUN_S_MAX, check=True).stdout.splitlines()[-1]
        )
    print(library, fault, seen)
    assert {name: seen.get(name) for name in EXPECTED[fault]} == EXPECTED[fault], seen
    if seen.get("heights"):
        assert (seen["heights"] != sorted(seen["heights"])) == (fault == "lagging-node")
