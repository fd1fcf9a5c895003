"""The controller generates the genesis and secrets once, and reuses those that hosts already have."""

import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE, generate_accounts
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch
from flashblocks.actors.cluster.storage.forked_chain import install_fork
from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.hosts.controller import complete_files
from flashblocks.actors.hosts.endpoints import exposed_listeners
from flashblocks.actors.hosts.spec import DATA_FILES, OPTIONAL_FILES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.actors.hosts.example_spec import cluster_spec
from tests.fork.exchange import live_exchange


def test_generates_all_files_when_hosts_have_none() -> None:
    files, chain = complete_files([{}, {}], cluster_spec())
    assert set(files) == {*DATA_FILES, ACCOUNTS_FILE}
    assert chain["chain_id"] == 901
    assert len(files["jwt.hex"]) == len(files["raft-password"]) == 64


def test_keeps_existing_files_and_generates_the_rest() -> None:
    files, chain = complete_files([{}], cluster_spec())
    stored = {name: files[name] for name in ("genesis.json", "chain.json", "jwt.hex")}
    again, same_chain = complete_files([{}, stored], cluster_spec())
    assert {name: again[name] for name in stored} == stored
    assert same_chain == chain
    assert again["raft-password"] != files["raft-password"]


def test_delivery_that_was_interrupted_after_any_file_loses_no_keys() -> None:
    files, chain = complete_files([], cluster_spec())
    for count in range(1, len(files)):
        again, same_chain = complete_files([dict(list(files.items())[:count])], cluster_spec())
        assert (again[ACCOUNTS_FILE], same_chain["funded"]) == (files[ACCOUNTS_FILE], chain["funded"])


def test_takes_the_secrets_of_the_host_that_is_furthest_in_a_rotation() -> None:
    behind, _ = complete_files([], cluster_spec())
    ahead = behind | {"jwt.hex": b"ab" * 32, "jwt.hex.previous": behind["jwt.hex"]}
    assert complete_files([behind, ahead, behind], cluster_spec())[0] == ahead


def test_rejects_hosts_with_different_chains() -> None:
    first, _ = complete_files([], cluster_spec())
    second, _ = complete_files([], cluster_spec())
    with pytest.raises(ChainMismatch, match="different versions of"):
        complete_files([first, second], cluster_spec())


async def test_includes_fork_files_for_forked_chain(tmp_path: Path) -> None:
    accounts = generate_accounts()
    async with live_exchange().live as live:
        live.codes[TEST_ACCOUNTS[0].address] = b"\xef\x01\x00" + b"\x66" * 20  # makes the generated accounts necessary
        wanted = ForkOptions(urls=(live.url,), chain_id=901, directory=tmp_path / "cache")
        forked = await prepare_fork(wanted, int(time.time()), [account.address for account in accounts])
        install_fork(tmp_path / "brought", forked, accounts)
    seed_files = {path.name: path.read_bytes() for path in (tmp_path / "brought").iterdir()}
    files, chain = complete_files([{}, seed_files], cluster_spec())
    assert set(files) == {*DATA_FILES, *OPTIONAL_FILES}
    assert chain["forked"]["number"] == live.header.number
    assert complete_files([{}, files], cluster_spec()) == (files, chain)


def test_external_op_node_with_the_simulated_l1_gets_its_files_and_its_ports_are_listed() -> None:
    spec = cluster_spec(options=ClusterOptions(seats={"op-node": ["op-node"], "batcher": ["op-batcher"]}))
    created, _ = complete_files([], spec)
    resumed, _ = complete_files([{name: created[name] for name in (*DATA_FILES, ACCOUNTS_FILE)}], spec)
    assert resumed == created
    assert {"rollup.json", "l1-chain.json", "dependency-set.json"} <= created.keys()
    assert {"l1", "batcher"} <= {each.component for each in exposed_listeners(spec, spec.plan())}
