"""Does what the README tells a new user to do: `make up`, a transaction, a failover, and Ctrl-C.

It uses only the standard library, because `make up` is what installs the rest.
"""

import json
import os
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

FLASHBLOCKS = ".venv/bin/flashblocks"
ENDPOINTS = Path(f"/tmp/flashblocks-{os.getuid()}/default/endpoints.json")
INSTALL_S_MAX = 900
WAIT_S_MAX = 120
POLL_S = 0.02


def wait_for(what: str, find: Callable[[], Any], wait_s_max: float = WAIT_S_MAX) -> Any:
    """Return the first true result of *find*, or exit."""
    deadline = time.monotonic() + wait_s_max
    while not (found := find()):
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {what}")
        time.sleep(POLL_S)
    return found


def call(url: str, method: str, *params: Any) -> Any:
    """Return the result of a JSON-RPC call, or exit."""
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT_S_MAX) as response:
        reply = json.load(response)
    if "error" in reply:
        raise SystemExit(f"{method}: {reply['error']}")
    return reply["result"]


def is_healthy() -> bool:
    """Return whether `flashblocks status` succeeds."""
    return subprocess.run([FLASHBLOCKS, "status"], capture_output=True, check=False).returncode == 0


def preconfirm_through_a_failover() -> None:
    """Send a transaction, kill the leader once it has a receipt, and require the sealed block to honour that."""
    url = json.loads(ENDPOINTS.read_bytes())["rpc"]["http"]
    sender, recipient, *_ = call(url, "eth_accounts")
    sent = call(url, "eth_sendTransaction", {"from": sender, "to": recipient, "value": "0x1"})
    receipt = wait_for("a receipt", lambda: call(url, "eth_getTransactionReceipt", sent))
    number, index = int(receipt["blockNumber"], 16), int(receipt["transactionIndex"], 16)
    print(f"{sent} is preconfirmed as transaction {index} of block {number}", flush=True)
    subprocess.run([FLASHBLOCKS, "leader", "kill"], check=True)
    head = max(number, int(call(url, "eth_blockNumber"), 16))
    wait_for("a block of the new leader", lambda: int(call(url, "eth_blockNumber"), 16) > head)
    sealed = call(url, "eth_getBlockByNumber", hex(number), False)["transactions"]
    if sealed[index : index + 1] != [sent]:
        raise SystemExit(f"block {number} was sealed with other transactions: {sealed}")
    print(f"after the failover, it is transaction {index} of the sealed block {number}", flush=True)


def main() -> None:
    """Run the steps, and exit with 1 if one fails."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # after `.ci/run &`, the cluster would ignore Ctrl-C
    with subprocess.Popen(["make", "up"], process_group=0) as up:
        try:
            wait_for("the cluster", lambda: ENDPOINTS.exists() or up.poll() is not None, INSTALL_S_MAX)
            if up.poll() is not None:
                raise SystemExit(f"make up exited with {up.returncode}")
            wait_for("all components", is_healthy)
            preconfirm_through_a_failover()
        finally:
            if up.poll() is None:
                os.killpg(up.pid, signal.SIGINT)
    wait_for("Ctrl-C to remove the cluster's files", lambda: not ENDPOINTS.parent.exists())


if __name__ == "__main__":
    main()
