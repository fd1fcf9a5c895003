"""Each fault from the page hits the selected processes, and is lifted afterwards."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.chaos.faults import network
from flashblocks.chaos.faults import process as faults
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.cli.page.fault_injector import FaultInjector
from flashblocks.cli.page.monitor import DOWN, HEALTHY, HUNG, process_state
from flashblocks.cli.page.page_target import PageTarget
from flashblocks.page.events import FaultEvent
from tests.chaos.scripted_cluster import NotedSpans
from tests.support.endpoints import record_components, write_endpoints
from tests.support.ports import CLOSED_ADDRESS


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Start dummy processes for two components of a group and a proxy, and list them in `endpoints.json`."""
    names = ("sequencer-0/builder", "sequencer-0/op-node", "proxy-0/websocket-proxy")
    children = {name: subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) for name in names}
    entries: dict[str, dict[str, Any]] = {
        name: {"pid": process.pid, "rpc": f"http://{CLOSED_ADDRESS}", "http": f"http://{CLOSED_ADDRESS}"}
        for name, process in children.items()
    }
    groups = [{"name": "sequencer-0", "actors": {name.partition("/")[2]: entries[name] for name in names[:2]}}]
    proxies = [{"name": "proxy-0", **entries[names[2]]}]
    write_endpoints(tmp_path / "endpoints.json", groups=groups, proxies=proxies)
    yield children
    for process in children.values():
        process.kill()
        process.communicate()


def wait_for(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.01)


@pytest.mark.parametrize("kind", ["kill", "hang", "restart"])
async def test_pid_of_another_host_is_not_taken_for_a_local_process(processes, tmp_path, monkeypatch, kind):
    bystander, own, _ = processes.values()
    pids = {"192.0.2.7": bystander.pid, "127.0.0.1": own.pid}
    groups = [
        {"name": f"sequencer-{number}", "actors": {"builder": {"pid": pid, "host": host}}}
        for number, (host, pid) in enumerate(pids.items())
    ]
    hosts = [{"address": host, "for": "sequencer", "alive": True, "instances": []} for host in pids]
    target = PageTarget(write_endpoints(tmp_path / "endpoints.json", hosts=hosts, groups=groups))
    target.fault_reporter = NotedSpans()
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    (directory := RunDirectory("default")).path.mkdir()
    record_components(directory.endpoints, bystander.pid, own.pid)
    injector = FaultInjector(target, lambda _: None)
    with pytest.raises(DrillError, match="sequencer-0 runs on another host"):
        await injector.inject(kind, "sequencer-0/builder")
    await injector.inject(kind, "sequencer-1/builder")
    wait_for(lambda: process_state(own.pid) != HEALTHY)
    await injector.close()
    assert process_state(bystander.pid) == HEALTHY
    bystander.kill()
    bystander.wait()
    assert process_state(target.groups()[0].actors["builder"].pid) == HEALTHY


async def test_faults_hit_a_proxy_a_component_or_a_whole_group(
    processes: dict[str, subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    builder, op_node, proxy = processes.values()
    events: list[FaultEvent] = []
    target = DrillTarget(tmp_path / "endpoints.json")
    target.fault_reporter = spans = NotedSpans()  # type: ignore[assignment]
    injector = FaultInjector(target, events.append)
    await injector.inject("restart", "proxy-0/websocket-proxy")
    wait_for(lambda: process_state(proxy.pid) == DOWN)
    await injector.inject("hang", "sequencer-0/builder")
    wait_for(lambda: process_state(builder.pid) == HUNG)
    assert process_state(op_node.pid) == HEALTHY
    await injector.inject("kill", "sequencer-0")
    wait_for(lambda: process_state(builder.pid) == process_state(op_node.pid) == DOWN)
    await injector.close()
    assert [event.text for event in events] == [
        "Restarted proxy-0/websocket-proxy.",
        "Suspended sequencer-0/builder for 5 s.",
        "Killed sequencer-0.",
    ]
    assert [(span.kind, span.target) for span in sorted(spans, key=lambda span: span.start)] == [
        ("restart", "proxy-0"),
        ("hang", "sequencer-0/builder"),
        ("kill", "sequencer-0/builder, sequencer-0/op-node"),
    ]
    assert events[1].until - events[1].at == faults.HANG_S
    assert events[2].hurt == ("sequencer-0/builder", "sequencer-0/op-node")


@pytest.mark.parametrize("kind", ["kill", "hang", "restart"])
async def test_fault_in_progress_is_not_repeated(
    processes: dict[str, subprocess.Popen[bytes]], tmp_path: Path, kind: str
) -> None:
    events: list[FaultEvent] = []
    target = DrillTarget(tmp_path / "endpoints.json")
    target.fault_reporter = NotedSpans()  # type: ignore[assignment]
    injector = FaultInjector(target, events.append)
    first, second = await asyncio.gather(*(injector.inject(kind, "proxy-0") for _ in "12"), return_exceptions=True)
    with pytest.raises(DrillError, match="not repeated"):
        await injector.inject(kind, "proxy-0")
    await injector.close()
    assert (first, type(second), len(events)) == (None, DrillError, 1)


async def test_close_resumes_stopped_processes(processes: dict[str, subprocess.Popen[bytes]], tmp_path: Path) -> None:
    injector = FaultInjector(DrillTarget(tmp_path / "endpoints.json"), lambda event: None)
    await injector.inject("hang", "sequencer-0")
    pids = [processes[f"sequencer-0/{actor}"].pid for actor in ("builder", "op-node")]
    wait_for(lambda: all(process_state(pid) == HUNG for pid in pids))
    await injector.close()
    wait_for(lambda: all(process_state(pid) == HEALTHY for pid in pids))


@pytest.mark.parametrize(
    ("kind", "who", "text"),
    [
        ("melt", "sequencer-0", "melt: choose from kill"),
        ("kill", "sequencer-7", "no running component"),
        ("kill", "sequencer-0/conductor", "no running component"),
        ("transfer", "proxy-0", "no such group"),
        ("partition", "sequencer-0", "nft"),
    ],
)
async def test_impossible_fault_raises_with_a_reason(
    processes: dict[str, subprocess.Popen[bytes]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    who: str,
    text: str,
) -> None:
    monkeypatch.setattr(network, "partition_skip_reason", lambda target: "it needs the program nft")
    injector = FaultInjector(DrillTarget(tmp_path / "endpoints.json"), lambda event: None)
    with pytest.raises(DrillError, match=text):
        await injector.inject(kind, who)
    assert all(process_state(process.pid) == HEALTHY for process in processes.values())
