"""Restarts are counted by cause, and a kill for memory explains one exit that follows it closely."""

import pytest

from flashblocks.actors.cluster import restarts
from flashblocks.actors.cluster.restarts import MemoryKills, RestartCounter, Restarts
from flashblocks.actors.component import host_health


def test_only_the_expected_restart_is_planned():
    counter = RestartCounter()
    counter.expect(["a"])
    assert counter.record("b") == Restarts(1, 0, 0)
    assert counter.record("a") == Restarts(1, 1, 0)
    assert counter.record("a") == Restarts(2, 1, 0)
    assert counter.record("a", out_of_memory=True) == Restarts(3, 1, 1)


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
    monkeypatch.setattr(restarts, "EXIT_AFTER_KILL_S_MAX", -1)
    assert not kills.explains_exit()


def test_kernel_without_the_counter_explains_no_exit(set_kills):
    assert not MemoryKills().explains_exit()
