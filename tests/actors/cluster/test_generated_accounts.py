"""A new chain that other machines can reach funds generated accounts, whose keys stay off the open ports."""

import orjson
import pytest

from flashblocks.actors.cluster.container import CONTAINER_VARIABLE
from flashblocks.actors.cluster.endpoints import decode_endpoints, describe_endpoints
from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE, read_generated_accounts
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch, CustomGenesis, prepare_data_directory
from flashblocks.cli.up.command import format_exposed_ports
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import FUNDED_BALANCE_WEI, default_genesis
from flashblocks.execution.primitives.signing import address_of
from flashblocks.wire.hexadecimal import data

NOW = 1_800_000_000
EXPOSED = "0.0.0.0"
WELL_KNOWN = {data(account.address) for account in TEST_ACCOUNTS}


def prepare(data_dir, custom=None, is_multi_host=False, **fields):
    """Prepare the directory as a start does, and return the cluster's endpoints."""
    options = ClusterOptions(**fields)
    chain = prepare_data_directory(data_dir, options, NOW, custom, is_multi_host=is_multi_host)
    generated = read_generated_accounts(data_dir)
    return describe_endpoints(options, [], pids={}, restarts={}, data_dir=data_dir, chain=chain, generated=generated)


def funded_by_genesis(data_dir):
    alloc = orjson.loads((data_dir / "genesis.json").read_bytes())["alloc"]
    return {address for address, account in alloc.items() if int(account["balance"], 16) == FUNDED_BALANCE_WEI}


def addresses_of_keys(endpoints):
    return {data(address_of(bytes.fromhex(account.private_key[2:]))) for account in endpoints.accounts}


def is_notice_shown(endpoints):
    return "keys are public" in "".join(format_exposed_ports(EXPOSED, endpoints))


@pytest.mark.parametrize("options", [{"host": EXPOSED}, {"host": "::", "dev_access": "off"}, {"is_multi_host": True}])
def test_exposed_chain_funds_only_generated_accounts(tmp_path, options):
    endpoints = prepare(tmp_path, **options)
    assert len(funded_by_genesis(tmp_path) - WELL_KNOWN) == 10
    assert addresses_of_keys(endpoints) == funded_by_genesis(tmp_path)
    assert (tmp_path / ACCOUNTS_FILE).stat().st_mode & 0o777 == 0o600
    assert not is_notice_shown(endpoints)
    assert prepare(tmp_path, **options).accounts == prepare(tmp_path).accounts == endpoints.accounts


@pytest.mark.parametrize(
    "options",
    [
        {"host": "localhost"},
        {"host": EXPOSED, "rewindable": True},
        {"host": EXPOSED, "dev_access": "open"},
        {"is_multi_host": True, "rewindable": True},
    ],
)
def test_local_and_test_chains_keep_anvils_accounts(tmp_path, options):
    assert addresses_of_keys(prepare(tmp_path, **options)) == funded_by_genesis(tmp_path) == WELL_KNOWN


def test_container_keeps_anvils_accounts_unless_it_is_one_of_several_hosts(tmp_path, monkeypatch):
    monkeypatch.setenv(CONTAINER_VARIABLE, "1")
    assert addresses_of_keys(prepare(tmp_path / "container", host=EXPOSED)) == WELL_KNOWN
    assert not addresses_of_keys(prepare(tmp_path / "pod", is_multi_host=True)) & WELL_KNOWN


def test_stored_chain_keeps_its_public_keys_and_says_so(tmp_path):
    before = prepare(tmp_path)
    after = prepare(tmp_path, host=EXPOSED)
    assert (after.genesis_hash, after.accounts) == (before.genesis_hash, before.accounts)
    assert is_notice_shown(after)
    assert after.without_secret_keys() == after


def test_operators_genesis_is_not_changed(tmp_path):
    endpoints = prepare(tmp_path, CustomGenesis(default_genesis(timestamp=NOW)), host=EXPOSED)
    assert addresses_of_keys(endpoints) == funded_by_genesis(tmp_path) == WELL_KNOWN
    assert is_notice_shown(endpoints)
    assert not (tmp_path / ACCOUNTS_FILE).exists()


def test_alloc_is_added_to_the_generated_accounts_and_may_be_repeated(tmp_path):
    custom = CustomGenesis(alloc={data(TEST_ACCOUNTS[3].address): {"balance": "0x1"}})
    endpoints = prepare(tmp_path, custom, host=EXPOSED)
    assert addresses_of_keys(endpoints) == funded_by_genesis(tmp_path) - WELL_KNOWN
    assert is_notice_shown(endpoints)
    assert prepare(tmp_path, custom, host=EXPOSED) == endpoints


def test_refused_start_writes_no_keys(tmp_path):
    with pytest.raises(ChainMismatch):
        prepare(tmp_path, host=EXPOSED, upgrades={"karst": NOW + 10, "jovian": NOW + 20})
    assert list(tmp_path.iterdir()) == []


def test_withheld_keys_are_restored_only_from_the_same_chain(tmp_path):
    endpoints, other = (prepare(tmp_path / name, is_multi_host=True) for name in "ab")
    served = endpoints.without_secret_keys().encode()
    assert not [account for account in endpoints.accounts if account.private_key[2:].encode() in served]
    assert decode_endpoints(served).with_keys_from(endpoints) == endpoints
    assert decode_endpoints(served).with_keys_from(other).accounts == []
