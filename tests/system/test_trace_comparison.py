"""`flashblocks trace compare` on a real cluster, which is restarted with code that is 10 ms slower in one hop."""

import json
import shlex
import time

import pytest

from flashblocks._version import package_version
from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.tracing import names
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks, running_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]

SLOWER_JUDGE = """
import sys

if "flashblocks.actors.local.fast_start.worker_server" in sys.orig_argv:
    import asyncio
    from flashblocks.actors.rollup_boost.clients import UpstreamClient

    apply = UpstreamClient.apply

    async def slower_apply(*arguments):
        await asyncio.sleep(0.010)
        return await apply(*arguments)

    UpstreamClient.apply = slower_apply
"""


def send_load(cluster):
    """Send transactions for 50 flashblocks, and return that period."""
    since = time.time()
    cluster.json("load", "--tps", "20", "--duration", "10")
    return f"{since}..{time.time()}"


def test_a_regression_is_found_after_a_restart_and_none_between_equal_runs(tmp_path, monkeypatch):
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    options = ("--groups", 3, "--proxies", 1, "--data-dir", tmp_path / "data", "--jaeger")
    saved = str(tmp_path / "saved.json")
    with running_cluster(*options) as cluster:
        first = send_load(cluster)
        summary = cluster.json("trace", "summary", first, "--save", saved)
        assert summary["releases"] == [package_version()]
        second = send_load(cluster)
        assert "No hop got worse." in cluster.run("trace", "compare", first, second).stdout

    (tmp_path / "sitecustomize.py").write_text(SLOWER_JUDGE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with running_cluster(*options) as cluster:
        third = send_load(cluster)
        for before in (saved, second):
            done = cluster.run("trace", "compare", before, third, "--json", check=False)
            found = json.loads(done.stdout)
            assert (done.returncode, found["worse"]) == (1, ["judge"]), done.stdout
        earlier, later = (
            json.loads(flashblocks(*shlex.split(side["example"]["command"])[1:], "--json", root=cluster.root).stdout)
            for side in (found["before"], found["after"])
        )
        assert later["hops_ms"]["judge"] > max(10, earlier["hops_ms"]["judge"])

        assert cluster.json("trace", "summary", first)["transactions"] == summary["transactions"]
        tx_hash = earlier["spans"][0]["attributes"][names.TX_HASH]
        assert cluster.json("trace", tx_hash)["spans"] == earlier["spans"]
        jaeger = Jaeger(cluster.endpoints["jaeger"])
        assert wait_until(lambda: jaeger.find_send_span(tx_hash)).release == package_version()
        wait_until(lambda: len(cluster.json("trace", tx_hash, "--jaeger")["spans"]) == len(earlier["spans"]))
