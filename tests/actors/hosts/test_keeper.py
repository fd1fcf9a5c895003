"""The keeper's files: made once, the same for everybody, taken from the hosts that have them."""

import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.data_directory import ChainMismatch
from flashblocks.actors.cluster.forked_chain import generate_accounts, install_fork
from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.hosts.keeper import complete_files
from flashblocks.actors.hosts.order import DATA_FILES, FORK_FILES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.actors.hosts.test_order import order
from tests.fork.exchange import live_exchange


def test_where_no_host_has_anything_everything_is_made() -> None:
    files, chain = complete_files([{}, {}], order())
    assert set(files) == set(DATA_FILES)
    assert chain["chain_id"] == 901
    assert len(files["jwt.hex"]) == len(files["raft-password"]) == 64


def test_what_a_host_has_is_kept_and_only_the_rest_made() -> None:
    files, chain = complete_files([{}], order())
    held = {name: files[name] for name in ("genesis.json", "chain.json", "jwt.hex")}
    again, same_chain = complete_files([{}, held], order())
    assert {name: again[name] for name in held} == held
    assert same_chain == chain
    assert again["raft-password"] != files["raft-password"]


def test_hosts_of_two_chains_are_refused() -> None:
    first, _ = complete_files([], order())
    second, _ = complete_files([], order())
    with pytest.raises(ChainMismatch, match="different versions of"):
        complete_files([first, second], order())


async def test_every_host_gets_what_a_forked_chain_needs(tmp_path: Path) -> None:
    accounts = generate_accounts()
    async with live_exchange().live as live:
        live.codes[TEST_ACCOUNTS[0].address] = b"\xef\x01\x00" + b"\x66" * 20  # so that they are needed
        wanted = ForkOptions(urls=(live.url,), directory=tmp_path / "cache")
        forked = await prepare_fork(wanted, int(time.time()), [account.address for account in accounts])
        install_fork(tmp_path / "brought", forked, accounts)
    brought = {path.name: path.read_bytes() for path in (tmp_path / "brought").iterdir()}
    files, chain = complete_files([{}, brought], order())
    assert set(files) == {*DATA_FILES, *FORK_FILES}
    assert chain["forked"]["number"] == live.header.number
    assert complete_files([{}, files], order()) == (files, chain)
