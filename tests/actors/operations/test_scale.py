"""`flashblocks scale`: when it refuses, and a real cluster that grows, restarts and shrinks."""

import json
import os
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.actors.operations.scale import removal_risk
from flashblocks.cli.main import main
from tests.clients.first_transaction import first_transactions
from tests.support.waiting import WAIT_S_MAX
from tests.system.command_line import FLASHBLOCKS, flashblocks

NAME = f"scale-{os.getpid()}"


def test_removal_is_refused_only_if_the_remaining_voters_have_no_quorum():
    assert removal_risk(set("abcde"), set("abd"), set("de")) == ""
    assert removal_risk(set("abcde"), set("ade"), set("de")) == (
        "removing d, e would cost the quorum: the chain would need 2 of its 3 voters, and would have 1; "
        "first bring back b, c"
    )


@pytest.mark.parametrize("command", ["scale", "rollout"])
@pytest.mark.parametrize("timeout", ["0", "-1", "nan"])
def test_timeout_must_be_positive(command, timeout, capsys):
    assert main([command, "--name", NAME, "--timeout", timeout]) == 2
    assert f"--timeout {timeout}: must be positive" in capsys.readouterr().err


def run(*arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    return flashblocks(*arguments, "--name", NAME, root=run_root(), check=check)


def endpoints() -> dict:
    return json.loads((run_root() / NAME / "endpoints.json").read_bytes())


def pids() -> set[int]:
    found = endpoints()
    actors = [actor for group in found["groups"] for actor in group["actors"].values()]
    return {each["pid"] for each in (*actors, *found["proxies"], *found["rpc_nodes"], *found["ingress"])}


def members() -> list[str]:
    """Return "voter" or "non-voter" for each member, in the order of their names."""
    request = {"jsonrpc": "2.0", "id": 1, "method": "conductor_clusterMembership", "params": []}
    url = endpoints()["groups"][0]["actors"]["conductor"]["rpc"]
    call = urllib.request.Request(url, json.dumps(request).encode(), {"content-type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(call, timeout=WAIT_S_MAX) as response:
        return ["non-voter" if each["suffrage"] else "voter" for each in json.load(response)["result"]["servers"]]


def transfer_to(name: str) -> None:
    deadline = time.monotonic() + WAIT_S_MAX
    while json.loads(run("leader", "show", "--json", check=False).stdout or "{}").get("group") != name:
        assert time.monotonic() < deadline, f"{name} does not lead"
        run("leader", "transfer", "--to", name, check=False)


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(600)
def test_cluster_grows_keeps_its_size_across_a_restart_and_shrinks(tmp_path: Path):
    up = ("up", "--groups", "1", "--proxies", "1", "--no-page", "--detach", "--data-dir", str(tmp_path))
    grow = ("scale", "--groups", "3", "--proxies", "2", "--rpc-nodes", "2")
    try:
        run(*up)
        original = pids()
        leftover = tmp_path / "sequencer-1" / "leftover"
        leftover.parent.mkdir()
        leftover.touch()
        assert "between 1 and 9" in run("scale", "--groups", "10", check=False).stderr
        with subprocess.Popen([FLASHBLOCKS, *grow, "--name", NAME], stderr=subprocess.PIPE, text=True) as interrupted:
            assert any("syncing as a non-voting member" in line for line in interrupted.stderr)
            interrupted.terminate()
        assert len(members()) > 1 and not leftover.exists()
        result = json.loads(run(*grow, "--json").stdout)
        assert (result["groups"], result["joining_groups"], members()) == (3, 0, ["voter"] * 3)
        transfer_to("sequencer-2")
        for node in endpoints()["rpc_nodes"]:
            assert first_transactions(node["http"], count=2)["transfers"] == 2
        assert original < pids(), "scaling restarts nothing"

        run("down")
        assert "keeps --groups 3" in run(*up).stderr
        assert (len(pids()), members()) == (3 * 5 + 2 + 2 + 1, ["voter"] * 3)
        transfer_to("sequencer-2")
        hung = endpoints()["groups"][0]["actors"]["conductor"]["pid"]
        os.kill(hung, signal.SIGSTOP)
        try:
            refusal = run("scale", "--groups", "1", check=False).stderr
        finally:
            os.kill(hung, signal.SIGCONT)
        assert "would cost the quorum" in refusal
        while (
            "would cost the quorum"
            in (shrunk := run("scale", "--groups", "1", "--proxies", "1", "--rpc-nodes", "1", check=False)).stderr
        ):
            time.sleep(1)
        assert (shrunk.returncode, len(pids()), members()) == (0, len(original), ["voter"]), shrunk.stderr
        assert not (tmp_path / "sequencer-1").exists()
        assert first_transactions(endpoints()["rpc"]["http"], count=2)["transfers"] == 2
    finally:
        run("down", check=False)
