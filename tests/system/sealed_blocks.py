"""Steps and checks for tests in which a real cluster must keep its sealed blocks."""

import shutil
from typing import NamedTuple

from tests.support.waiting import wait_until
from tests.system.private_cluster import WAIT_S_MAX, call, run

SIZE = ("--groups", 3, "--proxies", 1)


class Transfer(NamedTuple):
    hash: str
    block_number: str
    block_hash: str


def await_blocks(url, count):
    wanted = int(call(url, "eth_blockNumber"), 16) + count
    wait_until(lambda: int(call(url, "eth_blockNumber"), 16) >= wanted, "the chain advances", wait_s_max=WAIT_S_MAX)


def seal_transfer(endpoints):
    url = endpoints["rpc"]["http"]
    sender = call(url, "eth_accounts")[0]
    sent = call(url, "eth_sendTransaction", {"from": sender, "to": sender, "value": "0x1"})
    wait_until(lambda: call(url, "eth_getTransactionReceipt", sent), "a receipt", wait_s_max=WAIT_S_MAX)
    await_blocks(url, 3)
    receipt = call(url, "eth_getTransactionReceipt", sent)
    return Transfer(sent, receipt["blockNumber"], receipt["blockHash"])


def has_transfer(url, transfer):
    block = call(url, "eth_getBlockByNumber", transfer.block_number, False)
    return block is not None and block["hash"] == transfer.block_hash and transfer.hash in block["transactions"]


def assert_chain_continues(endpoints, transfer):
    await_blocks(endpoints["rpc"]["http"], 1)
    for url in (endpoints["rpc"]["http"], *(each["actors"]["fallback-el"]["rpc"] for each in endpoints["groups"])):
        wait_until(lambda url=url: has_transfer(url, transfer), f"{url} has the transfer", wait_s_max=WAIT_S_MAX)


def refusal(data):
    """Return the error of an `up` that must change nothing."""

    def files():
        return {path: path.stat().st_mtime_ns for path in (data, *data.rglob("*"))}

    before = files()
    try:
        done = run("up", "--data-dir", data, "--detach", "--no-page", check=False)
    finally:
        run("down")
    assert done.returncode == 1 and files() == before
    return " ".join(done.stderr.split())


def rebuild_groups(data, source):
    """Follow "When `up` refuses to start" in docs/runbooks/host-failure.md."""
    for index in range(3):
        group = data / f"sequencer-{index}"
        shutil.rmtree(group / "conductor/raft", ignore_errors=True)
        for client in {group / "fallback-el", group / "builder"} - {data / source}:
            shutil.rmtree(client / "chain", ignore_errors=True)
            shutil.copytree(data / source / "chain", client / "chain")
