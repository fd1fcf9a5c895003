"""Tests that per-process resource growth is measured from the end of warm-up."""

import subprocess
import sys

import pytest

from flashblocks.chaos.soak_resources import WARMUP_S, ResourceMonitor, growth_table
from flashblocks.chaos.target import DrillTarget
from tests.support.endpoints import write_endpoints

HOLDER = """
held = []
for mib in map(int, open(0)):
    held = [*held, (open("/dev/null"), b"x" * (mib << 20))] if mib else held[:-1]
    print(flush=True)
"""


def endpoints(tmp_path, pid, proxy_pid=0):
    actors = {"conductor": {"pid": pid}, "builder": {"pid": 0}}
    groups, proxies = [{"name": "sequencer-0", "actors": actors}], [{"name": "proxy-0", "pid": proxy_pid}]
    return DrillTarget(write_endpoints(tmp_path / "endpoints.json", groups=groups, proxies=proxies))


@pytest.fixture
def process():
    """Return a process that holds one more file and that many more MiB for each line, or frees the last for 0."""
    with subprocess.Popen(
        [sys.executable, "-S", "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        yield process


def grow(process, mib):
    process.stdin.write(b"%d\n" % mib)
    process.stdin.flush()
    process.stdout.readline()


def test_lists_every_running_process(tmp_path):
    target = endpoints(tmp_path, 11, 12)
    assert target.endpoints().pids() == {"sequencer-0/conductor": 11, "proxy-0": 12}


def test_growth_is_measured_after_warmup(tmp_path, process):
    resources = ResourceMonitor(endpoints(tmp_path, process.pid))
    for at_s, changes in ((0.0, [1]), (WARMUP_S, [5]), (WARMUP_S + 1800, [20, 10]), (WARMUP_S + 3600, [0])):
        for mib in changes:
            grow(process, mib)
        resources.sample(at_s)
    (grown,) = resources.growth()
    assert grown.resident_mib_most - grown.resident_mib_warm == pytest.approx(30, abs=3)
    assert grown.mib_per_hour == pytest.approx(20, abs=3)
    assert (grown.descriptors_last, grown.descriptors_most) == (grown.descriptors_warm + 1, grown.descriptors_warm + 2)
    assert "sequencer-0/conductor" in growth_table([grown])


def test_short_lived_or_missing_process_is_omitted(tmp_path, process):
    resources = ResourceMonitor(endpoints(tmp_path, process.pid))
    resources.sample(0.0)
    resources.sample(WARMUP_S / 2)
    process.communicate()
    resources.sample(WARMUP_S)
    assert resources.growth() == []
