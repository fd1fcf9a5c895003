"""Tests that per-process resource growth is read from /proc and measured from the end of warm-up."""

import os
from pathlib import Path

from flashblocks.chaos.soak_resources import PAGE_BYTES, WARMUP_S, ResourceMonitor, growth_table
from flashblocks.chaos.target import DrillTarget
from tests.support.endpoints import write_endpoints

MIB_PAGES = 1024 * 1024 // PAGE_BYTES


def endpoints(tmp_path, pid, proxy_pid=0):
    actors = {"conductor": {"pid": pid}, "builder": {"pid": 0}}
    groups, proxies = [{"name": "sequencer-0", "actors": actors}], [{"name": "proxy-0", "pid": proxy_pid}]
    return DrillTarget(write_endpoints(tmp_path / "endpoints.json", groups=groups, proxies=proxies))


def process(proc: Path, pid: int, mib: int, descriptors: int) -> None:
    (proc / str(pid) / "fd").mkdir(parents=True, exist_ok=True)
    (proc / str(pid) / "statm").write_text(f"99999 {mib * MIB_PAGES} 0 0 0 0 0\n")
    for number in range(descriptors):
        (proc / str(pid) / "fd" / str(number)).touch()


def test_lists_every_running_process(tmp_path):
    target = endpoints(tmp_path, 11, 12)
    assert target.endpoints().pids() == {"sequencer-0/conductor": 11, "proxy-0": 12}


def test_growth_is_measured_after_warmup(tmp_path):
    resources = ResourceMonitor(endpoints(tmp_path, 11), tmp_path)
    for at_s, mib, descriptors in (
        (0.0, 50, 5),
        (WARMUP_S, 100, 10),
        (WARMUP_S + 1800, 130, 12),
        (WARMUP_S + 3600, 120, 11),
    ):
        process(tmp_path, 11, mib, descriptors)
        resources.sample(at_s)
    (grown,) = resources.growth()
    assert (grown.resident_mib_warm, grown.resident_mib_last, grown.resident_mib_most) == (100, 120, 130)
    assert (grown.descriptors_warm, grown.descriptors_last, grown.descriptors_most) == (10, 12, 12)
    assert grown.mib_per_hour == 20
    assert "sequencer-0/conductor" in growth_table([grown])


def test_short_lived_or_missing_process_is_omitted(tmp_path):
    resources = ResourceMonitor(endpoints(tmp_path, 11), tmp_path)
    process(tmp_path, 11, 50, 5)
    resources.sample(0.0)
    resources.sample(WARMUP_S / 2)
    assert resources.growth() == []
    gone = ResourceMonitor(endpoints(tmp_path, 77), tmp_path)
    gone.sample(0.0)
    assert gone.growth() == []


def test_a_real_process_is_read(tmp_path):
    resources = ResourceMonitor(endpoints(tmp_path, os.getpid()))
    resources.sample(0.0)
    resources.sample(WARMUP_S)
    (grown,) = resources.growth()
    assert grown.resident_mib_last > 5 and grown.descriptors_last > 2
