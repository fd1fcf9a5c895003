"""Soak test with random faults on a real cluster. It takes 20 minutes; FLASHBLOCKS_SOAK_FAULTS sets the count."""

import os
from pathlib import Path

import pytest

from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.runner import DrillOptions
from flashblocks.chaos.soak import COUNT_DEFAULT, format_soak_result, soak

FAULTS = int(os.environ.get("FLASHBLOCKS_SOAK_FAULTS", COUNT_DEFAULT))
SEED = int(os.environ.get("FLASHBLOCKS_SOAK_SEED", "1"))
FAULT_S_MAX = 60
START_S = 300
GROWTH_MIB_PER_HOUR_MAX = 400.0
GROWTH_WATCHED_S_MIN = 300.0
DESCRIPTORS_GROWN_MAX = 100

pytestmark = [pytest.mark.soak, pytest.mark.timeout(START_S + FAULTS * FAULT_S_MAX)]


def test_random_faults_violate_no_guarantee_and_leak_no_resources(monkeypatch):
    root = Path(f"/tmp/fb-soak-{os.getpid()}")  # a short path, because Ray's socket paths are limited to 107 bytes
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", str(root))
    root.mkdir(mode=0o700)
    with drill_cluster(None, print) as chain:
        soak_result, _ = soak(chain, DrillOptions(count=FAULTS, seed=SEED, tps=10.0), print)
    print(format_soak_result(soak_result))
    assert soak_result.result.violations == []
    assert soak_result.result.kills == FAULTS
    watched = [one for one in soak_result.growth if one.lived_s >= GROWTH_WATCHED_S_MIN]
    assert not [one for one in watched if one.mib_per_hour > GROWTH_MIB_PER_HOUR_MAX]
    assert not [
        one for one in soak_result.growth if one.descriptors_last - one.descriptors_warm > DESCRIPTORS_GROWN_MAX
    ]
