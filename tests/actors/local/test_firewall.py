"""The removal of firewall rules that no process will remove."""

import subprocess

import pytest

from flashblocks.actors.local.firewall import TABLE, delete_table, new_table_name, remove_stale_tables, run_nft
from flashblocks.chaos.faults.network import partition_skip_reason


@pytest.mark.extended
@pytest.mark.skipif(partition_skip_reason(None) is not None, reason="needs root and nft")
def test_only_the_tables_of_exited_processes_are_removed():
    with subprocess.Popen(["true"]) as exited:
        pass
    stale = [f"{TABLE}_{exited.pid}", f"{TABLE}_{exited.pid}_1"]
    own = [new_table_name(), new_table_name()]
    run_nft("".join(f"add table inet {name}\n" for name in stale + own))
    try:
        remove_stale_tables()
        assert [name for name in run_nft("list tables\n").split() if name in stale + own] == own
    finally:
        for name in stale + own:
            delete_table(name)


def test_nothing_is_removed_without_nft(monkeypatch, tmp_path, capfd):
    monkeypatch.setenv("PATH", str(tmp_path))
    remove_stale_tables()
    assert capfd.readouterr() == ("", "")
