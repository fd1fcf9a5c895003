"""A user's suite, for `test_pytest_cleanup.py`. Each test changes the chain or its process, and the next checks."""

import logging
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import ray

from flashblocks.chaos.api import connect

UNFUNDED = "0x" + "ab" * 20
WHALE = "0x" + "cd" * 20


def process_state():
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    caught = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("SigCgt"))
    return ray.is_initialized(), environment, handlers, caught, list(sys.path), sys.excepthook, logging.root.level


@pytest.fixture(scope="session")
def process_before(flashblocks):
    flashblocks.call("anvil_impersonateAccount", WHALE)
    flashblocks.leader()
    return process_state()


@pytest.fixture
def chain(process_before, flashblocks_clean):
    """The clean chain, checked and then changed."""
    chain = flashblocks_clean
    assert process_state() == process_before
    assert chain.call("eth_getBalance", UNFUNDED, "pending") == "0x0"
    assert chain.call("txpool_status") == {"pending": "0x0", "queued": "0x0"}
    assert [each.lower() for each in chain.call("eth_accounts")[len(chain.accounts) :]] == [WHALE]
    with pytest.raises(RuntimeError):
        chain.call("eth_sendTransaction", {"from": UNFUNDED, "to": UNFUNDED})
    payment = {"from": chain.accounts[0].address, "to": UNFUNDED, "value": "0x1"}
    chain.call("eth_sendTransaction", payment)
    chain.call("eth_sendTransaction", payment | {"nonce": "0x9"})  # waits
    assert int(chain.call("eth_getBlockByNumber", "latest", False)["timestamp"], 16) < time.time() + 10**6
    return chain


def test_settings(chain):
    chain.call("anvil_stopImpersonatingAccount", WHALE)
    chain.call("anvil_impersonateAccount", UNFUNDED)
    chain.call("anvil_autoImpersonateAccount", True)
    chain.call("evm_increaseTime", 10**7)


def test_own_snapshots_around_a_kill_of_the_rpc_node(chain):
    before = chain.call("evm_snapshot")
    chain.kill("rpc-0").wait()
    assert chain.call("evm_snapshot") > before
    assert chain.call("evm_revert", before)


def test_kill_everything(chain):
    chain.kill([*chain.groups(), "rpc-0", "ingress-0", "proxy-0"])


def test_ray_kill(chain):
    ray.kill(chain.actor("rpc-0"))


@pytest.fixture
def proxy(chain):
    return chain.actor("proxy-0")


@pytest.mark.xfail(raises=ZeroDivisionError, strict=True)
def test_failure_with_handles(chain, proxy):
    handle = chain.actor("rpc-0")
    assert handle and 1 / 0


kept = []


def test_keep_a_handle(chain):
    kept.append(chain.actor("proxy-0"))


def test_use_the_kept_handle():
    assert ray.is_initialized()
    assert ray.get(kept.pop().__ray_ready__.remote())


@pytest.fixture
def hung_edge(flashblocks_clean):
    flashblocks_clean.hang(["rpc-0", "ingress-0"])


def test_fault_in_a_fixture(chain, hung_edge):
    pass


def test_own_subprocess_and_close(chain):
    code = "from flashblocks.chaos.api import connect\nwith connect() as chain: print(chain.name)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == chain.name
    with connect() as same:
        assert same.name == chain.name
    chain.close()


def test_reset(chain):
    chain.call("anvil_reset")
