"""The removal of firewall rules that no process will remove."""

import os
import subprocess

import pytest

from flashblocks.actors.local.firewall import TABLE, delete_table, remove_stale_tables, run_nft
from flashblocks.chaos.faults.network import partition_skip_reason


@pytest.mark.extended
@pytest.mark.skipif(partition_skip_reason(None) is not None, reason="needs root and nft")
def test_only_the_tables_of_exited_processes_are_removed():
    with subprocess.Popen(["true"]) as exited:
        pass
    stale, own = (f"{TABLE}_{pid}" for pid in (exited.pid, os.getpid()))
    run_nft(f"add table inet {stale}\nadd table inet {own}\n")
    try:
        remove_stale_tables()
        assert {stale, own} & set(run_nft("list tables\n").split()) == {own}
    finally:
        for name in (stale, own):
            delete_table(name)


def test_nothing_is_removed_without_nft(monkeypatch, tmp_path, capfd):
    monkeypatch.setenv("PATH", str(tmp_path))
    remove_stale_tables()
    assert capfd.readouterr() == ("", "")
