"""Messages about an overloaded host or a full disk."""

import os
import shutil
from types import SimpleNamespace

import pytest

from flashblocks.actors.component.host_health import describe_host_problems, with_host_problems


def test_overload_and_full_disk_are_appended_to_the_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(os, "getloadavg", lambda: (1.5, 0.0, 0.0))
    assert describe_host_problems("/") == "" and with_host_problems("no answer", "/nowhere") == "no answer"
    monkeypatch.setattr(os, "getloadavg", lambda: (23.4, 0.0, 0.0))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    overloaded = "this machine is overloaded: load average 23 on 2 cores"
    assert with_host_problems("no answer", "/data") == f"no answer; {overloaded}; the disk of /data is full"
