"""What the reader has done before an example of a released manual. Add to this file, but change nothing in it.

A changed preparation can hide that an example no longer works.
"""

import importlib.util
import json
import secrets
import shlex
from collections.abc import Callable
from importlib.metadata import version

import pytest

from flashblocks._version import DISTRIBUTION
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.protocol import PROTOCOL
from tests.docs.pages import ROOT
from tests.docs.terminal import Terminal
from tests.support.installations import create_installation


def start_cluster(terminal: Terminal) -> None:
    terminal.up("flashblocks up --detach")


def serve_live_chain(terminal: Terminal) -> None:
    job = terminal.start(f"cd {shlex.quote(str(ROOT))} && exec python -m tests.fork.serve 127.0.0.1")
    job.wait_until(lambda: job.output.endswith("}\n"))
    live = json.loads(job.output.splitlines()[-1])
    terminal.variables |= {"RPC_URL": live["url"], "BLOCK": str(live["number"])}


def start_network_to_audit(terminal: Terminal) -> None:
    start_cluster(terminal)
    terminal.variables |= {"STREAM_URL": "ws://127.0.0.1:8550/ws", "RPC_URL": "http://127.0.0.1:8545"}


def write_key_file(terminal: Terminal) -> None:
    (terminal.home / "KEY").write_text(TEST_ACCOUNTS[0].private_key.hex())


def wait_for_block_42(terminal: Terminal) -> None:
    start_cluster(terminal)
    client = "web3.Web3(web3.HTTPProvider('http://127.0.0.1:8545'))"
    terminal.run(f'python -c "import time, web3\nwhile {client}.eth.block_number < 42: time.sleep(1)"')


def install_new_release(terminal: Terminal) -> None:
    start_cluster(terminal)
    create_installation(terminal.home / "new-venv", f"{version(DISTRIBUTION)}.post1", PROTOCOL)


def write_jwt_secret(terminal: Terminal) -> None:
    (terminal.home / "FILE").write_text(secrets.token_hex(32))


def require_dashboard(_: Terminal) -> None:
    if importlib.util.find_spec("aiohttp_cors") is None:
        pytest.skip("the earlier examples passed; the rest of the page needs ray[default]")


Preparations = dict[tuple[str, str], Callable[[Terminal], None]]
RELEASED_PREPARATIONS: Preparations = {
    ("test-an-app.md", "async def listen():"): start_cluster,
    ("fork-a-chain.md", 'flashblocks up --fork "$RPC_URL"'): serve_live_chain,
    ("test-an-app.md", 'op_node = Web3(Web3.HTTPProvider("http://127.0.0.1:9545"))'): start_cluster,
    (
        "drill-your-own-chain.md",
        'flashblocks audit --stream "$STREAM_URL" --rpc "$RPC_URL" --duration 20 --report audit.html',
    ): (start_network_to_audit),
    (
        "drill-your-own-chain.md",
        'flashblocks load --rpc "$RPC_URL" --key-file KEY --tps 20 --duration 10',
    ): write_key_file,
    ("telemetry.md", "flashblocks metrics"): start_cluster,
    ("read-traces.md", "flashblocks trace summary --last 60s"): start_cluster,
    ("move-leadership.md", "flashblocks leader show"): start_cluster,
    ("scale.md", "flashblocks scale --groups 7 --proxies 3 --rpc-nodes 2"): start_cluster,
    ("backup.md", "flashblocks backup BACKUP"): start_cluster,
    ("rotate-secrets.md", "flashblocks rotate-secrets"): start_cluster,
    ("troubleshoot.md", "flashblocks incident --save incident/"): start_cluster,
    ("rewind.md", 'flashblocks rewind 41 --reason "block 42 cannot be executed" --yes'): wait_for_block_42,
    ("upgrade-release.md", "flashblocks rollout --python ~/new-venv/bin/python"): install_new_release,
    ("rotate-secrets.md", "flashblocks rotate-secrets --only jwt --new-jwt-secret FILE"): write_jwt_secret,
    (
        "external-binaries.md",
        "flashblocks drill kill-leader --actor op-node --count 5 --report first-drill",
    ): start_cluster,
    ("use-ray.md", 'eval "$(flashblocks env)"'): start_cluster,
    ("use-ray.md", "flashblocks up --dashboard --detach"): require_dashboard,
    ("test-an-app.md", 'node = Web3(Web3.HTTPProvider("http://127.0.0.1:8545"))'): start_cluster,
    ("README.md", "def test_killing_the_leader_breaks_no_preconfirmation(flashblocks):"): Terminal.stop_clusters,
    # The pages of 0.2.0.
    ("developers.md", "async def listen():"): start_cluster,
    ("developers.md", 'flashblocks up --fork "$RPC_URL"'): serve_live_chain,
    ("developers.md", 'op_node = Web3(Web3.HTTPProvider("http://127.0.0.1:9545"))'): start_cluster,
    (
        "drills.md",
        'flashblocks audit --stream "$STREAM_URL" --rpc "$RPC_URL" --duration 20 --report op.html',
    ): start_network_to_audit,
    ("operators.md", "flashblocks incident --save incident/"): start_cluster,
    ("operators.md", 'flashblocks rewind 41 --reason "block 42 cannot be executed" --yes'): wait_for_block_42,
    ("operators.md", "flashblocks rollout --python ~/new-venv/bin/python"): install_new_release,
    ("operators.md", "flashblocks rotate-secrets --only jwt --new-jwt-secret FILE"): write_jwt_secret,
    (
        "own-binaries.md",
        "flashblocks drill kill-leader --actor op-node --count 5 --report first-drill",
    ): start_cluster,
    ("ray.md", 'eval "$(flashblocks env)"'): start_cluster,
    ("ray.md", "flashblocks up --dashboard --detach"): require_dashboard,
    ("tracing.md", "flashblocks metrics"): start_cluster,
}
"""What a page's text tells or assumes the reader to have done before the first occurrence of an example."""
