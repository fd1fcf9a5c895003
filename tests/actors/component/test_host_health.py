"""Messages about an overloaded host or a full disk."""

import itertools
import os
import shutil
from types import SimpleNamespace

import pytest

from flashblocks.actors.component import host_health
from flashblocks.actors.component.host_health import describe_host_problems, with_host_problems


def set_idle_percent(monkeypatch: pytest.MonkeyPatch, percent: int) -> None:
    """Make cores 0 and 1 idle for this share of every sample. Core 2 is always idle."""
    samples = itertools.count()

    def read_text() -> str:
        sample = next(samples)
        usable = f"{sample * (100 - percent)} 0 0 {sample * percent} 0 0 0 0 0 0"
        return f"cpu0 {usable}\ncpu1 {usable}\ncpu2 0 0 0 {sample * 100} 0 0 0 0 0 0\nintr 1 2\n"

    monkeypatch.setattr(host_health, "CPU_STATISTICS", SimpleNamespace(read_text=read_text))
    monkeypatch.setattr(host_health, "IDLE_SAMPLE_S", 0.0)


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
