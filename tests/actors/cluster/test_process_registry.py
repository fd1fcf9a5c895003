"""Restarts are counted by cause, and a kill for memory explains one exit that follows it closely."""

import pytest

from flashblocks.actors.cluster import process_registry
from flashblocks.actors.cluster.process_registry import MemoryKills, ProcessRegistry, Restarts
from flashblocks.actors.component import host_health


def test_only_the_expected_restart_is_planned():
    registry = ProcessRegistry([])
    registry.record("a", 1)
    registry.expect_restart(["a"])
    counts = []
    for pid in (2, 0, 2, 3, 4):
        registry.record("a", pid, killed_for_memory=[3])
        counts.append(registry.restarts["a"])
    assert counts == [*[Restarts(1, 1, 0)] * 3, Restarts(2, 1, 0), Restarts(3, 1, 1)]


@pytest.fixture
def set_kills(tmp_path, monkeypatch):
    path = tmp_path / "vmstat"
    monkeypatch.setattr(host_health, "VM_STATISTICS", path)
    return lambda count: path.write_text(f"pgfault 12\noom_kill {count}\nnuma_hit 5\n")


def test_each_new_kill_explains_one_exit(set_kills):
    set_kills(7)
    kills = MemoryKills()
    assert not kills.explains_exit()
    set_kills(9)
    assert [kills.explains_exit() for _ in range(3)] == [True, True, False]


def test_old_kill_explains_no_exit(set_kills, monkeypatch):
    set_kills(0)
    kills = MemoryKills()
    set_kills(1)
    kills.poll()
    monkeypatch.setattr(process_registry, "EXIT_AFTER_KILL_S_MAX", -1)
    assert not kills.explains_exit()


def test_kernel_without_the_counter_explains_no_exit(set_kills):
    assert not MemoryKills().explains_exit()
