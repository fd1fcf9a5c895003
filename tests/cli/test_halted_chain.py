"""A chain that an operator has halted stays halted across `down` and `up`, and every command says so."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks
from tests.system.operator_tool import post

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(400)]
NAME = f"halt-{os.getpid()}"


def test_switches_survive_down_and_up_and_are_explained(tmp_path: Path) -> None:
    def run(*words: str) -> Any:
        return flashblocks(*words, "--name", NAME, root=run_root(), check=words[0] == "up")

    def up() -> tuple[dict[str, Any], str]:
        result = run(
            "up", "--groups", "1", "--proxies", "1", "--no-page", "--data-dir", str(tmp_path), "--detach", "--json"
        )
        return json.loads(result.stdout)["groups"][0]["actors"], result.stderr

    try:
        actors, _ = up()
        post(actors["rollup-boost"]["debug"], "debug_setExecutionMode", "disabled")
        post(actors["conductor"]["rpc"], "conductor_pause")
        post(actors["op-node"]["rpc"], "admin_stopSequencer")
        assert "paused: sequencer-0/conductor" in run("down").stderr

        actors, notices = up()
        assert "the chain is halted" in notices
        status = run("status")
        assert status.returncode == 3
        assert "sequencer stopped: sequencer-0/op-node" in status.stdout
        assert post(actors["op-node"]["rpc"], "admin_sequencerActive") is False
        post(actors["conductor"]["rpc"], "conductor_resume")
        wait_until(lambda: post(actors["op-node"]["rpc"], "admin_sequencerActive"), "the chain resumes")
        run("down")

        _, notices = up()
        assert "no flashblocks are streamed" in notices
        actors = json.loads(run("status", "--json").stdout)["groups"][0]["actors"]
        switches = {name: entry["status"]["switches"] for name, entry in actors.items() if entry["status"]["switches"]}
        assert switches == {"rollup-boost": {"execution_mode": "disabled"}}
    finally:
        run("down")
