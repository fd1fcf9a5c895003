"""Messages about an overloaded host, a used-up CPU quota or a full disk."""

import itertools
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from flashblocks.actors.component import host_health
from flashblocks.actors.component.host_health import describe_host_problems, with_host_problems


@pytest.fixture(autouse=True)
def cgroups(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Replace this machine's cgroups with those in `tmp_path`."""
    monkeypatch.setattr(host_health, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(host_health, "CGROUP_ROOT", tmp_path)


def set_idle_percent(monkeypatch: pytest.MonkeyPatch, percent: int) -> None:
    """Make cores 0 and 1 idle for this share of every sample. Core 2 is always idle."""
    samples = itertools.count()

    def read_text() -> str:
        sample = next(samples)
        usable = f"{sample * (100 - percent)} 0 0 {sample * percent} 0 0 0 0 0 0"
        return f"cpu0 {usable}\ncpu1 {usable}\ncpu2 0 0 0 {sample * 100} 0 0 0 0 0 0\nintr 1 2\n"

    monkeypatch.setattr(host_health, "CPU_STATISTICS", SimpleNamespace(read_text=read_text))
    monkeypatch.setattr(host_health, "CPU_SAMPLE_S", 0.0)


def test_high_load_average_with_idle_cores_is_not_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    set_idle_percent(monkeypatch, 20)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(os, "getloadavg", lambda: (23.4, 0.0, 0.0))
    assert describe_host_problems() == ""


def test_overload_and_full_disk_are_appended_to_the_message(monkeypatch: pytest.MonkeyPatch) -> None:
    set_idle_percent(monkeypatch, 2)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(os, "getloadavg", lambda: (1.5, 0.0, 0.0))
    assert describe_host_problems("/") == "" and with_host_problems("no answer", "/nowhere") == "no answer"
    monkeypatch.setattr(os, "getloadavg", lambda: (23.4, 0.0, 0.0))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    overloaded = "this machine is overloaded: load average 23 on 2 cores"
    assert with_host_problems("no answer", "/data") == f"no answer; {overloaded}; the disk of /data is full"


@pytest.mark.parametrize(
    ("own", "limited"),
    [
        pytest.param("0::/\n", "", id="container"),
        pytest.param("0::/system.slice/chain.service\n", "system.slice/chain.service", id="service"),
        pytest.param("0::/system.slice/chain.service\n", "system.slice", id="slice of the service"),
        pytest.param("3:cpuset:/\n2:cpu,cpuacct:/docker/1f\n0::/\n", "cpu", id="container with cgroup v1"),
    ],
)
@pytest.mark.parametrize(("periods", "throttled", "is_named"), [(5, 4, True), (5, 1, False), (0, 0, False)])
def test_cpu_quota_is_named_while_it_throttles(monkeypatch, tmp_path, own, limited, periods, throttled, is_named):
    def write_statistics(periods: int, throttled: int) -> None:
        (tmp_path / limited / "cpu.stat").write_text(f"usage_usec 7\nnr_periods {periods}\nnr_throttled {throttled}\n")

    (tmp_path / "own").write_text(own)
    (tmp_path / limited).mkdir(parents=True, exist_ok=True)
    write_statistics(1000, 900)
    sampling = SimpleNamespace(sleep=lambda _: write_statistics(1000 + periods, 900 + throttled))
    monkeypatch.setattr(host_health, "time", sampling)
    monkeypatch.setattr(os, "getloadavg", lambda: (0.1, 0.0, 0.0))
    assert describe_host_problems().startswith("the CPU quota of this container or service is used up") == is_named
