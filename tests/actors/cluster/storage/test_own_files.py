"""A data directory may have other programs' files, which no command deletes or overwrites."""

from pathlib import Path

import pytest

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.cluster.storage.own_files import check_names_are_free, remove_instances
from flashblocks.actors.hosts.agent import HostAgent
from flashblocks.actors.local.start import start
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.wire.chain_identity import ChainIdentity, claim_directory

TEXT = "the user's"
TAKEN = (
    *("endpoints.json", "accounts.json", "chain.json", "order.json", "op-conductor-ops.toml", "restored/photo"),
    *("logs/builder-0.jsonl", "logs/jaeger-0.log.1", "ingress-0/ingress/rules.yaml", "sequencer-7/builder/notes"),
)


def write(directory: Path, *names: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(TEXT)


def list_files(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("name", [*TAKEN, "rollup.json"])
def test_first_start_refuses_to_overwrite_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "run"))
    write(tmp_path, f"shop/{name}")
    with pytest.raises(FileExistsError, match="move it away, or choose another --data-dir"):
        start(ClusterOptions(), tmp_path / "shop", 0)
    assert list_files(tmp_path) == {f"shop/{name}"}
    assert (tmp_path / "shop" / name).read_text() == TEXT


@pytest.mark.parametrize("name", TAKEN)
def test_host_refuses_to_overwrite_a_file(tmp_path: Path, name: str) -> None:
    write(tmp_path, f"shop/{name}")
    agent = HostAgent(str(tmp_path / "run" / "x"), str(tmp_path / "shop"), "00ff")
    assert "would overwrite" in agent.prepare()
    agent.remove()
    assert list_files(tmp_path) == {f"shop/{name}"}


def test_host_keeps_an_operators_rollup_config(tmp_path: Path) -> None:
    write(tmp_path, "shop/rollup.json")
    agent = HostAgent(str(tmp_path / "run" / "x"), str(tmp_path / "shop"), "00ff")
    with pytest.raises(RuntimeError, match="would overwrite"):
        agent.deliver({"rollup.json": b"{}"})
    agent.deliver({"genesis.json": b"{}"})
    assert (tmp_path / "shop" / "rollup.json").read_text() == TEXT


def test_inputs_and_other_names_are_accepted(tmp_path: Path) -> None:
    write(tmp_path, "genesis.json", "jwt.hex", "raft-password", "logs/builder-20261231.log", "proxy-0/nginx.conf")
    check_names_are_free(tmp_path)


def test_files_of_an_interrupted_first_start_are_accepted(tmp_path: Path) -> None:
    write(tmp_path, RECORD_FILE, "size.json", "logs/builder-0.jsonl")
    check_names_are_free(tmp_path)


@pytest.mark.extended
def test_chain_of_a_release_without_the_record_is_accepted(tmp_path: Path) -> None:
    prepare_data_directory(tmp_path, ClusterOptions(), 0)
    assert not (tmp_path / RECORD_FILE).exists()
    check_names_are_free(tmp_path)


def test_scaling_removes_only_the_directories_of_components(tmp_path: Path) -> None:
    others = {"proxy-2/nginx.conf", "rpc-1/rpc-node/notes", "sequencer-3/notes/todo"}
    write(tmp_path, *others)
    for name in ("proxy-2/websocket-proxy", "sequencer-3/builder", "sequencer-4/conductor"):
        claim_directory(tmp_path / name, ChainIdentity("901"))
    remove_instances(HostPaths(tmp_path, tmp_path / "run"), ["proxy-2", "rpc-1", "sequencer-3", "sequencer-4"])
    assert list_files(tmp_path) == others
    assert not (tmp_path / "sequencer-4").exists()
