"""Upgrades a running cluster to an installation with another protocol version, and rolls it back, under load."""

import asyncio
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, suppress
from itertools import pairwise
from pathlib import Path

import pytest
from web3 import HTTPProvider, Web3
from websockets.sync.client import connect

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.version import VERSION, Version
from flashblocks.chaos.chain import Chain
from flashblocks.chaos.drill_cluster import open_chain
from flashblocks.client import stream
from flashblocks.wire.frames import FlashblockFrame, decode_frame
from flashblocks.wire.protocol import PROTOCOL, STOP_STEPS, VersionRange
from tests.actors.links.websocket.helpers import SUBPROTOCOL
from tests.promises.survey import missing_keys
from tests.support.endpoints import make_snapshot
from tests.support.installations import (
    NEXT,
    add_distribution,
    create_installation,
    create_released_installation,
    edit_source,
    site_packages,
)
from tests.support.waiting import wait_until
from tests.system.command_line import FLASHBLOCKS, running_cluster
from tests.system.private_cluster import NAME, run

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

DISTANT = VersionRange(PROTOCOL.highest + 1, PROTOCOL.highest + 2)
EARLIER_BUILD = f"{VERSION.release.partition('+')[0]}+earlier"
BROKEN_BUILDER = """
async def start(self):
    raise RuntimeError("a bug")
Builder.start = start
"""
RECEIPTS_FIELD = "list(metadata.receipts.items()),\n"
SUBSCRIBER = """
import asyncio, sys
from flashblocks.client import stream
async def main():
    async for flashblock in stream(sys.argv[1:]):
        print(flashblock.number, flashblock.index, flush=True)
asyncio.run(main())
"""
EDGE = ["proxy-0", "proxy-1", "ingress-0", "rpc-0", "page-0"]


def read_versions() -> dict[str, Version | None]:
    status = json.loads(run("status", "--json", check=False).stdout)
    return {name: each and each.version for name, each in make_snapshot(status).statuses.items()}


def versions() -> dict[str, Version]:
    """Return the version of every component. On a busy machine, one may respond too late for `status`."""
    return wait_until(lambda: all((found := read_versions()).values()) and found, "all respond", wait_s_max=120)


@pytest.fixture
def chain() -> Iterator[Chain]:
    with running_cluster("--groups", "3", name=NAME), open_chain(RunDirectory(NAME)) as opened:
        yield opened


async def subscribe(urls: list[str], seen: list[tuple[int, int, float]]) -> None:
    async with aclosing(stream(urls)) as flashblocks:
        async for flashblock in flashblocks:
            seen.append((flashblock.number, flashblock.index, time.monotonic()))


@pytest.mark.release
def test_upgrade_and_rollback_lose_nothing(chain: Chain, tmp_path: Path) -> None:
    python = create_installation(tmp_path / "next", NEXT.release, NEXT.protocol)
    seen: list[tuple[int, int, float]] = []

    async def start_subscriber() -> asyncio.Task[None]:
        return asyncio.create_task(subscribe(chain.target.endpoints().stream, seen))

    async def stop_subscriber() -> None:
        subscriber.cancel()
        with suppress(asyncio.CancelledError):
            await subscriber

    with chain.checked(tps=5) as report:
        subscriber = chain.loop.run(start_subscriber())
        upgrade_with_interruption(python)
        assert set(versions().values()) == {NEXT}
        assert f"version {NEXT}" in run("status").stdout
        chain.kill(chain.followers()[0], "conductor").wait()
        assert set(versions().values()) == {NEXT}

        leader = chain.leader().name
        back = run("rollout", "--python", sys.executable, "--json")
        print(back.stderr)
        assert set(versions().values()) == {VERSION}
        chain.loop.run(stop_subscriber())
    assert report.result.violations == []
    result = json.loads(back.stdout)
    assert not missing_keys("rollout", result)
    assert (result["previous_python"], result["restarted"][3:]) == (str(python), EDGE)
    assert result["restarted"][2] == leader or "transferring leadership" in back.stderr  # overload may move it
    assert back.stderr.index("only one rpc-node: its clients will reconnect") < back.stderr.index("restarting")
    assert all(after[:2] in ((before[0], before[1] + 1), (before[0] + 1, 0)) for before, after in pairwise(seen))
    print(f"longest gap: {max(after[2] - before[2] for before, after in pairwise(seen)) * 1000:.0f} ms")


@pytest.mark.extended
def test_this_tree_is_upgraded_to_a_build_with_a_new_flashblock_field_and_back(tmp_path: Path) -> None:
    earlier = create_installation(tmp_path / "earlier", EARLIER_BUILD, PROTOCOL)
    python = create_installation(tmp_path / "next", NEXT.release, PROTOCOL)
    edit_source(python, "wire/flashblock.py", RECEIPTS_FIELD, f'{RECEIPTS_FIELD}"new field",\n')
    try:
        start_release(earlier, tmp_path)
        with open_chain(RunDirectory(NAME)) as chain, chain.checked(tps=5) as report:
            urls = chain.target.endpoints().stream
            command = [earlier, "-P", "-c", SUBSCRIBER, *urls]
            with open(tmp_path / "seen", "w") as output, subprocess.Popen(command, stdout=output) as subscriber:
                try:
                    before = set(versions().values())
                    assert {each.release for each in before} == {EARLIER_BUILD}
                    run("rollout", "--python", python)
                    assert {str(each) for each in versions().values()} == {f"99.0.0 (protocol {PROTOCOL})"}
                    with connect(urls[0], subprotocols=[SUBPROTOCOL]) as stream_of_next:
                        first = next(each for each in stream_of_next if isinstance(decode_frame(each), FlashblockFrame))
                    assert b"new field" in first
                    run("rollout", "--python", earlier)
                    assert set(versions().values()) == before
                    assert subscriber.poll() is None
                finally:
                    subscriber.kill()
            endpoints = chain.target.endpoints()
    finally:
        run("down", check=False)
    assert report.result.violations == []
    assert {each.process.restarts for each in endpoints.components()} == {2}
    assert {each.name: each.restarts for each in endpoints.others} == {"page-0": 2}
    seen = [tuple(map(int, line.split())) for line in (tmp_path / "seen").read_text().splitlines()]
    assert seen
    assert all(after in ((before[0], before[1] + 1), (before[0] + 1, 0)) for before, after in pairwise(seen))


@pytest.mark.extended
def test_release_0_8_refuses_a_rollout_and_is_upgraded_with_a_stop(tmp_path: Path) -> None:
    released = create_released_installation("0.8.0", tmp_path / "released")
    data = ("--data-dir", str(tmp_path / "data"))

    def pids() -> list[int]:
        return [each.process.pid for each in read_endpoints(RunDirectory(NAME).endpoints).components()]

    try:
        start_release(released, tmp_path, *data)
        before = pids()
        eth = Web3(HTTPProvider(read_endpoints(RunDirectory(NAME).endpoints).rpc.http)).eth
        sealed = wait_until(lambda: (block := eth.get_block("latest"))["number"] > 1 and block)
        refused = run("rollout", "--python", sys.executable, check=False)
        assert refused.returncode == 1
        assert "incompatible with 0.8.0 (protocol 3)" in refused.stderr and STOP_STEPS in refused.stderr
        command = [released, "-P", "-m", "flashblocks.cli.main", "rollout", "--name", NAME, "--python", sys.executable]
        refused = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert "incompatible with 0.8.0 (protocol 3)" in refused.stderr
        assert pids() == before

        run("down")
        start_release(Path(sys.executable), tmp_path, *data)
        assert set(versions().values()) == {VERSION}
        eth = Web3(HTTPProvider(read_endpoints(RunDirectory(NAME).endpoints).rpc.http)).eth
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
    finally:
        run("down", check=False)


@pytest.mark.release
def test_mixed_cluster_survives_a_rewind_after_each_step_of_a_rollout(tmp_path: Path) -> None:
    mixtures = set()

    def rewind(chain: Chain, is_upgraded: dict[str, bool]) -> None:
        if not all(is_upgraded.values()):
            mixtures.add(frozenset(is_upgraded.items()))
        rewind_and_wait_for_the_rpc_node(chain)

    upgrade_in_steps(tmp_path, rewind)
    assert len(mixtures) >= 4, "the groups, the proxies and the ingress were each of mixed versions"


@pytest.mark.release
def test_mixed_cluster_fails_over_in_both_directions_during_a_rollout(tmp_path: Path) -> None:
    leaders_upgraded = set()

    def fail_over(chain: Chain, is_upgraded: dict[str, bool]) -> None:
        for upgraded in (True, False):
            groups = [each.name for each in chain.groups() if is_upgraded[f"{each.name}/conductor"] == upgraded]
            if len(groups) == 1:  # every successor then runs the other release
                fail_as_leader(chain, groups[0])
                leaders_upgraded.add(upgraded)

    upgrade_in_steps(tmp_path, fail_over)
    assert leaders_upgraded == {True, False}


def fail_as_leader(chain: Chain, group: str) -> None:
    """Make a group lose leadership by an election, by a handover after a death, and by one after a hang."""
    for inject, component in ((chain.kill, "conductor"), (chain.kill, "rollup-boost"), (chain.hang, "op-node")):
        wait_until(lambda: chain.transfer(group).name == group, f"{group} to lead", wait_s_max=120)
        chain.wait_until_steady()
        with inject(group, component):
            chain.leader(other_than=group)
            chain.wait_until_steady()
        chain.recover()


def upgrade_in_steps(directory: Path, after_step: Callable[[Chain, dict[str, bool]], None]) -> None:
    """Upgrade a build of this tree under the checker. `after_step` learns what is upgraded while the rollout waits."""
    earlier = create_installation(directory / "earlier", EARLIER_BUILD, PROTOCOL)
    python = create_installation(directory / "next", NEXT.release, PROTOCOL)
    try:
        start_release(earlier, directory)
        with open_chain(RunDirectory(NAME)) as chain, chain.checked(tps=5) as report:
            command = [FLASHBLOCKS, "rollout", "--name", NAME, "--python", python, "--timeout", "600"]
            with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as rollout:
                for _ in (line for line in rollout.stderr if "healthy after" in line):
                    rollout.send_signal(signal.SIGSTOP)
                    try:
                        chain.wait_until_healthy()
                        after_step(chain, {name: each.release == NEXT.release for name, each in versions().items()})
                    finally:
                        rollout.send_signal(signal.SIGCONT)
            assert rollout.returncode == 0
    finally:
        run("down", check=False)
    assert report.result.violations == []
    for each in report.result.runs:
        print(f"{each.fault} {each.actor}: {each.leader} to {each.new_leader} in {each.gap_ms:.0f} ms")


def rewind_and_wait_for_the_rpc_node(chain: Chain) -> None:
    def hash_at(number: int) -> str | None:
        return (chain.call("eth_getBlockByNumber", hex(number), False) or {}).get("hash")

    head = int(chain.call("eth_blockNumber"), 16)
    discarded = hash_at(head)
    run("rewind", str(head - 1), "--reason", "a test", "--yes")
    wait_until(lambda: hash_at(head + 1) and hash_at(head) != discarded, "the rpc-node's new chain", wait_s_max=120)
    chain.wait_until_healthy()


def start_release(python: Path, directory: Path, *options: str) -> None:
    up = ["up", "--name", NAME, "--groups", "3", "--detach", *options]
    subprocess.run([python, "-P", "-m", "flashblocks.cli.main", *up], cwd=directory, check=True, capture_output=True)


def upgrade_with_interruption(python: Path) -> None:
    command = [FLASHBLOCKS, "rollout", "--name", NAME, "--python", python]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as first:
        assert first.stderr is not None
        moved = next(line for line in first.stderr if "healthy after" in line).partition(":")[0]
        first.send_signal(signal.SIGSTOP)
        try:
            assert "another operation is running: rollout" in run("rollout", check=False).stderr
            first.send_signal(signal.SIGINT)
        finally:
            first.send_signal(signal.SIGCONT)
        assert "interrupted; run the command again" in first.stderr.read()
    assert first.returncode == 130
    wait_until(lambda: set(versions().values()) == {VERSION, NEXT}, "two versions", wait_s_max=120)
    second = run("rollout", "--python", python, "--json")
    print(second.stderr)
    assert moved in json.loads(second.stdout)["skipped"]


@pytest.mark.release
def test_unusable_installation_leaves_the_chain_running(chain: Chain, tmp_path: Path) -> None:
    python = create_installation(tmp_path / "bad", NEXT.release, DISTANT)
    refused = run("rollout", "--python", python, check=False)
    assert refused.returncode == 1
    assert f"(protocol {DISTANT}), which is incompatible with {VERSION}" in refused.stderr

    python = create_installation(tmp_path / "broken", NEXT.release, NEXT.protocol)
    with open(site_packages(python) / "flashblocks/actors/builder/actor.py", "a") as module:
        module.write(BROKEN_BUILDER)
    stopped = run("rollout", "--python", python, "--timeout", "20", "--json", check=False)
    print(stopped.stderr)
    assert stopped.returncode == 1
    assert f"roll back: flashblocks rollout --python {sys.prefix}/bin/python" in json.loads(stopped.stdout)["error"]
    broken = {name.partition("/")[0] for name, version in read_versions().items() if version != VERSION}
    assert len(broken) == 1
    assert chain.leader().name not in broken

    assert json.loads(run("rollout", "--python", sys.executable, "--json").stdout)["restarted"] == list(broken)
    assert set(versions().values()) == {VERSION}

    add_distribution(python, "ray", "2.0.0")
    assert "has Ray 2.0.0, but the cluster runs" in run("rollout", "--python", python, check=False).stderr
