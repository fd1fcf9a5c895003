"""On one machine, a transaction's trace in a real Jaeger names each cause of delay."""

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from tests.system import delay_causes
from tests.system.command_line import running_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(900)]


def test_the_trace_alone_names_each_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with running_cluster("--groups", 3, "--no-page", "--jaeger", name="delays") as running:
        monkeypatch.setenv(ROOT_VARIABLE, str(running.root))
        cases = delay_causes.main(running.name)
        shown = running.run("trace", cases["hung_rpc_node"].tx_hash).stdout
        assert "cause: socket queue" in shown and "during fault hang rpc-0: flashblocks trace " in shown
