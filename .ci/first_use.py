"""Does what the README tells a new user to do: `make up`, a transaction, a failover, Ctrl-C, and `make trace`.

It uses only the standard library, because `make up` is what installs the rest.
"""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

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


def fetch(request: urllib.request.Request | str) -> Any:
    """Return the JSON response to a request on loopback."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT_S_MAX) as response:
        return json.load(response)


def call(url: str, method: str, *params: Any) -> Any:
    """Return the result of a JSON-RPC call, or exit."""
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    reply = fetch(urllib.request.Request(url, body, {"Content-Type": "application/json"}))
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


def follow_links(output: str) -> None:
    """Require the links that `make trace` printed to lead to a failover, and to a transaction that waited for it."""
    failover, transaction = (
        fetch(f"{jaeger}/api/traces/{trace_id}")["data"][0]
        for jaeger, trace_id in re.findall(r"(http://\S+)/trace/(\w+)", output)
    )
    for trace, root in ((failover, "failover"), (transaction, "eth_sendRawTransaction")):
        if root not in {span["operationName"] for span in trace["spans"]}:
            raise SystemExit(f"trace {trace['traceID']} has no span {root}")
    if failover["traceID"] not in {link["traceID"] for span in transaction["spans"] for link in span["references"]}:
        raise SystemExit("the transaction did not wait for that failover")
    print("Jaeger has the failover, and a transaction that waited for it", flush=True)


@contextmanager
def running(target: str, is_ready: Callable[[], bool], output: IO[str] | None = None) -> Iterator[None]:
    """Run a target of make that starts a cluster, wait until it is ready, and press Ctrl-C after the block."""
    with subprocess.Popen(["make", target], process_group=0, stdout=output) as make:
        try:
            wait_for(f"make {target}", lambda: is_ready() or make.poll() is not None, INSTALL_S_MAX)
            if make.poll() is not None:
                raise SystemExit(f"make {target} exited with {make.returncode}")
            yield
        finally:
            if make.poll() is None:
                os.killpg(make.pid, signal.SIGINT)
    wait_for("Ctrl-C to remove the cluster's files", lambda: not ENDPOINTS.parent.exists())


def main() -> None:
    """Run the steps, and exit with 1 if one fails."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # after `.ci/run &`, the cluster would ignore Ctrl-C
    with running("up", ENDPOINTS.exists):
        wait_for("all components", is_healthy)
        preconfirm_through_a_failover()
    with tempfile.NamedTemporaryFile("w") as file:
        output = Path(file.name)
        try:
            with running("trace", lambda: b"Ctrl-C stops" in output.read_bytes(), file):
                follow_links(output.read_text())
        finally:
            print(output.read_text(), flush=True)


if __name__ == "__main__":
    main()
