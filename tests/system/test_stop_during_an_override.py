"""No command replaces the sealed blocks of a leader override without saying so."""

import os
import re
import signal
from contextlib import suppress

import pytest

from flashblocks.actors.cluster.run_directory import RunDirectory, run_root
from flashblocks.actors.component.override_file import OVERRIDE_FILE
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks
from tests.system.overrides import hung_conductors, leading_alone, override
from tests.system.private_cluster import NAME, WAIT_S_MAX, call, cluster, run
from tests.system.sealed_blocks import (
    SIZE,
    assert_chain_continues,
    await_blocks,
    rebuild_groups,
    refusal,
    seal_transfer,
)

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(900)]


def crash():
    directory = RunDirectory(NAME)
    os.kill(directory.read_state().supervisor_pid, signal.SIGKILL)  # the cleanup process kills the rest
    wait_until(lambda: not directory.is_running(), "the cluster is gone", wait_s_max=WAIT_S_MAX)


@pytest.mark.parametrize("stop", ["down", "crash", "down of an earlier release"])
def test_up_keeps_the_blocks(tmp_path, stop):
    with cluster(tmp_path, *SIZE) as (endpoints, _), leading_alone(endpoints) as transfer:
        crash() if stop == "crash" else run("down")
    if stop == "down of an earlier release":
        (path,) = tmp_path.glob(f"*/conductor/raft/{OVERRIDE_FILE}")
        path.unlink()
    with cluster(tmp_path) as (endpoints, printed):
        assert "under a leader override; the quorum now commits them" in " ".join(printed.split())
        assert_chain_continues(endpoints, transfer)
    if stop == "down":
        with cluster(tmp_path) as (endpoints, printed):
            assert "override" not in printed.replace(str(tmp_path), "")
            assert_chain_continues(endpoints, transfer)


def test_operations_are_refused_and_a_backup_has_the_blocks(tmp_path):
    with cluster(tmp_path / "data", *SIZE) as (endpoints, _), leading_alone(endpoints) as transfer:
        for command in (["rollout"], ["rotate-secrets"], ["scale", "--groups", 1]):
            done = run(*command, check=False)
            assert done.returncode == 1 and re.search("quorum|no leader", done.stderr), (command, done.stderr)
        run("backup", tmp_path / "backup")
        run("down")
    flashblocks("restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "restored"), root=run_root())
    for directory in "data", "restored":
        with cluster(tmp_path / directory, *SIZE) as (endpoints, _):
            assert_chain_continues(endpoints, transfer)


@pytest.mark.parametrize("keeps_them", [False, True])
def test_up_refuses_if_the_group_was_too_far_behind_and_both_ways_on_work(tmp_path, keeps_them):
    with cluster(tmp_path, *SIZE) as (endpoints, _):
        *others, stale = endpoints["groups"]
        conductor = stale["actors"]["conductor"]
        with hung_conductors([stale]):
            committed = seal_transfer(endpoints)
            for group in others:
                os.kill(group["actors"]["conductor"]["pid"], signal.SIGSTOP)
            os.kill(conductor["pid"], signal.SIGKILL)  # it would read the entries in its sockets

        def responds():
            with suppress(OSError):
                return call(conductor["rpc"], "flashblocks_status")

        wait_until(responds, "the conductor has restarted", wait_s_max=WAIT_S_MAX)
        override(stale)
        await_blocks(endpoints["rpc"]["http"], 2)
        standalone = seal_transfer(endpoints)
    refused = refusal(tmp_path)
    assert "under a leader override, and a quorum would replace them" in refused
    if keeps_them:
        rebuild_groups(tmp_path, re.search(r"rebuild the groups from (\S+)", refused)[1])
    else:
        (tmp_path / re.search(r"delete (\S+) in the data directory", refused)[1]).unlink()
    with cluster(tmp_path) as (endpoints, _):
        assert_chain_continues(endpoints, standalone if keeps_them else committed)
