"""`up --fork` validates its options before it contacts an endpoint or starts anything."""

import argparse
import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.cluster.storage.stored_cluster import StoredCluster, read_stored_cluster
from flashblocks.actors.hosts.join import check_same_live_chain
from flashblocks.cli.main import main
from flashblocks.cli.output import CommandError
from flashblocks.cli.up import command as up
from flashblocks.cli.up.fork_options import format_fork_summary, prepare_fork
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import FUNDED_BALANCE_WEI, load_genesis
from tests.fork.exchange import live_exchange
from tests.support.endpoints import make_endpoints

BLOCK = "0x" + "ab" * 32


def options(*arguments: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    up.configure(parser, [])
    return parser.parse_args(arguments)


def test_no_fork_without_option():
    assert prepare_fork(options()) is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--fork-block", "7"], "requires --fork URL"),
        (["--fork", "http://127.0.0.1:1", "--genesis", "x.json"], "--genesis"),
        (["--fork", "http://127.0.0.1:1", "--upgrade", "denim@+60s"], "--block-time 0.2"),
        (["--fork", "http://127.0.0.1:1", "--fallback-el", "op-geth"], "whole state"),
        (["--fork-offline", "--fork-block", BLOCK], "fork it once with"),
    ],
)
def test_rejects_conflicting_options(arguments: list[str], message: str, tmp_path: Path):
    with pytest.raises(CommandError, match=message):
        prepare_fork(options(*arguments, "--fork-cache", str(tmp_path)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("154_000_000", "154000000"),
        ("154,000,000", "154000000"),
        ("1" * 64, "0x" + "1" * 64),
        ("0X" + "AB" * 32, "0x" + "ab" * 32),
        ("0x92dda80", "154000000"),
        ("'latest'", ""),
        ("finalized", "finalized"),
        (BLOCK.upper().replace("X", "x"), BLOCK),
    ],
)
def test_accepts_common_block_formats(text: str, expected: str):
    assert options("--fork", "http://127.0.0.1:1", "--fork-block", text).fork_block == expected


@pytest.mark.parametrize("block", ["newest", "-1", "12.5", BLOCK[:-2]])
def test_rejects_invalid_block(block: str, capsys: Any):
    with pytest.raises(SystemExit):
        options("--fork", "http://127.0.0.1:1", "--fork-block", block)
    assert "32-byte hash" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('"https://rpc.example/v2/key"', "https://rpc.example/v2/key"),  # quoted, as in an .env file
        (" http://127.0.0.1:8545 ", "http://127.0.0.1:8545"),
        ("localhost:8545", "http://localhost:8545"),
        ("127.0.0.1:8545", "http://127.0.0.1:8545"),
        ("rpc.example/v2/key", "https://rpc.example/v2/key"),
    ],
)
def test_accepts_common_url_formats(text: str, expected: str):
    assert options("--fork", text).fork == [expected]


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "is the variable set"),
        ("wss://rpc.example/v2/key", "use the endpoint's https://"),
        ("ws://rpc.example/v2/key", "use the endpoint's http://"),
        ("http://rpc.example:99999/v2/key", "expected http://"),
        ("https:///v2/key", "expected http://"),
        ("https://[::1/v2/key", "expected http://"),
        ("ftp://rpc.example/v2/key", "expected http://"),
    ],
)
def test_rejects_invalid_url_without_printing_its_key(url: str, message: str, capsys: Any):
    with pytest.raises(SystemExit):
        options("--fork", url)
    printed = capsys.readouterr().err
    assert message in printed
    assert "v2/key" not in printed


def test_warns_about_replay_when_chain_id_matches_live_chain():
    forked = {"number": 7, "hash": BLOCK, "chainId": 10, "time": 0, "endpoints": [], "directory": "/tmp/x"}
    assert any("valid there" in line for line in format_fork_summary(make_endpoints(chain_id=10, forked=forked)))
    assert not any("valid there" in line for line in format_fork_summary(make_endpoints(chain_id=7357, forked=forked)))
    assert format_fork_summary(make_endpoints()) == []


@pytest.mark.parametrize(
    ("arguments", "is_exposed"), [("--host 0.0.0.0", True), ("--address auto", True), ("--address auto --dev", False)]
)
async def test_anvils_accounts_have_no_ether_on_an_exposed_fork(arguments: str, is_exposed: bool, tmp_path: Path):
    async with live_exchange().live as live:  # they have ether on this chain
        wanted = options(
            "--fork", live.url, "--fork-cache", str(tmp_path), "--groups", "1", "--rpc-nodes", "1", *arguments.split()
        )
        fork = await asyncio.to_thread(prepare_fork, wanted)
    _, _, state = load_genesis(fork.forked.genesis)
    assert {state.balance(each.address) for each in TEST_ACCOUNTS} == {0 if is_exposed else FUNDED_BALANCE_WEI}
    assert [state.balance(each.address) for each in fork.accounts] == [FUNDED_BALANCE_WEI] * (10 if is_exposed else 0)


def test_fork_with_its_own_id_names_the_option_and_warns_about_permits():
    forked = {"number": 7, "hash": BLOCK, "chainId": 10, "time": 0, "endpoints": [], "directory": "/tmp/x"}
    printed = "\n".join(format_fork_summary(make_endpoints(chain_id=31_337, forked=forked)))
    assert "--chain-id 10" in printed
    assert "permit" in printed


@pytest.mark.parametrize(("stored_id", "other_id"), [(None, 901), (901, 31_337)])
async def test_stored_fork_keeps_its_id_and_refuses_another(stored_id, other_id, tmp_path: Path, capsys: Any):
    async with live_exchange().live as live:
        words = ("--fork", live.url, "--fork-cache", str(tmp_path / "cache"), "--data-dir", str(tmp_path / "data"))
        first = await asyncio.to_thread(prepare_fork, options(*words, *(f"--chain-id={stored_id}",) * bool(stored_id)))
    first.install(tmp_path / "data")
    prepare_data_directory(tmp_path / "data", ClusterOptions(chain_id=first.chain_id), 0)
    assert prepare_fork(options(*words)).chain_id == first.chain_id == (stored_id or 31_337)
    before = (tmp_path / "data/fork.json").read_bytes()
    assert main(["up", *words, "--fork-rate=5", f"--chain-id={other_id}", f"--name=refused-{os.getpid()}"]) == 1
    assert f"holds a chain with chain_id {first.chain_id}, not {other_id}" in capsys.readouterr().err
    assert (tmp_path / "data/fork.json").read_bytes() == before

    stored = read_stored_cluster(tmp_path / "data")  # as on hosts whose head has no copy
    check_same_live_chain(stored, tmp_path / "data")
    with pytest.raises(OptionsError, match="not a fork of chain 901"):
        check_same_live_chain(StoredCluster(chain_id=901), tmp_path / "data")
