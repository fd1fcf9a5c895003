"""Tests of typical viem and ethers code against a real-time sequencer and rpc-node, also during leader failures.

Needs Node.js and, the first time, the npm registry: `npm ci` fills tests/clients/node/node_modules from the lock file.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clients.node_suite import needs_node, run_suite
from tests.clients.rpc_stack import RpcStack, running_rpc_stack

pytestmark = [pytest.mark.timeout(300), needs_node]


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RpcStack]:
    with running_rpc_stack(tmp_path_factory.mktemp("edge")) as started:
        yield started


@pytest.mark.release  # CI runs the same suite on a full cluster
def test_viem_and_ethers(suite: Path, stack: RpcStack) -> None:
    results = run_suite(suite, stack, rounds=3)
    assert {name: result["error"] for name, result in results.items() if not result["ok"]} == {}
    assert len(results) == 9


@pytest.mark.release  # CI kills real leaders instead, in the client tests under tests/system
def test_viem_and_ethers_are_unaffected_by_leader_failure(suite: Path, stack: RpcStack) -> None:
    stack.pause(1.5, every_s=4.0)
    results = run_suite(suite, stack, rounds=8)
    stack.pause(0.0)
    assert {name: result["error"] for name, result in results.items() if not result["ok"]} == {}
