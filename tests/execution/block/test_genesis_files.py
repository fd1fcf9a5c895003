"""Genesis and alloc files are read by geth's rules, and what they get wrong is named."""

import json
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import (
    build_rollup_config,
    prepare_data_directory,
    read_custom_genesis,
)
from flashblocks.actors.component.chain_files import read_block_time_s, read_chain_id
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.genesis_files import GENESIS_FORMAT, check_genesis, read_alloc, read_genesis
from flashblocks.op_node.references import BlockId
from flashblocks.op_node.rollup import read_rollup_json

ADDRESS = "0x" + "ab" * 20
ACCOUNT = {"balance": "0x5", "nonce": "0x1", "code": "0x6001", "storage": {"0x01": "0x02"}}
GENESIS = default_genesis(jovian_time=0, karst_time=0) | {"alloc": {ADDRESS: ACCOUNT}}
NOW = 1_800_000_000


def upper_case_keys(value: Any) -> Any:
    return {key.upper(): upper_case_keys(each) for key, each in value.items()} if isinstance(value, dict) else value


def loaded(genesis: dict[str, Any]) -> tuple[Any, bytes]:
    spec, block, _ = load_genesis(check_genesis(genesis))
    return spec, block.header.hash


def start(tmp_path: Path, genesis: dict[str, Any]) -> dict[str, Any]:
    """Prepare a data directory twice, as two starts with `--genesis` do, and return the genesis that it stores."""
    (tmp_path / "given.json").write_text(json.dumps(genesis))
    for _ in range(2):
        custom = read_custom_genesis(tmp_path / "given.json", None)
        prepare_data_directory(tmp_path / "data", ClusterOptions(), NOW, custom)
    return read_genesis(tmp_path / "data/genesis.json")


def test_keys_match_in_any_case(tmp_path: Path) -> None:
    assert loaded(upper_case_keys(GENESIS)) == loaded(GENESIS)
    assert read_alloc(upper_case_keys(GENESIS))[ADDRESS]["balance"] == "0x5"
    (tmp_path / "genesis.json").write_text(json.dumps(upper_case_keys(GENESIS)))
    assert read_chain_id(str(tmp_path / "genesis.json")) == 901


def test_keys_of_a_rollup_config_match_in_any_case() -> None:
    rollup = build_rollup_config(GENESIS, 2)
    l1 = BlockId(0, bytes(32))
    assert read_rollup_json(upper_case_keys(rollup), l1) == read_rollup_json(rollup, l1)


def test_optional_fields_may_be_absent_or_null(tmp_path: Path) -> None:
    required = {name: GENESIS[name] for name in ("config", "alloc", "gasLimit")}
    assert loaded(dict.fromkeys(GENESIS) | required) == loaded(required)
    header = load_genesis(start(tmp_path, required))[1].header
    assert (header.timestamp, header.base_fee_per_gas, header.fee_recipient) == (0, 10**9, bytes(20))


def test_empty_values_have_the_meaning_they_have_in_geth() -> None:
    header = load_genesis(check_genesis(GENESIS | {"gasLimit": 0, "nonce": "", "alloc": {}}))[1].header
    assert (header.gas_limit, header.nonce) == (4_712_388, bytes(8))


def test_number_beyond_64_bits_is_stored_exactly(tmp_path: Path) -> None:
    config = GENESIS["config"] | {"terminalTotalDifficulty": 58_750_000_000_000_000_000_001}
    assert start(tmp_path, GENESIS | {"config": config})["config"] == config


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"nonce": 1 << 64}, "nonce: more than 64 bits"),
        ({"mixHash": "0x00"}, "mixHash: expected 32 bytes"),
        ({"config": {}}, "config.chainId is missing"),
        ({"config": {"chainId": 1 << 64}}, "config.chainId: more than 64 bits"),
        ({"config": {"chainId": 1, "base": [1]}}, "config.base: expected an object"),
        ({"alloc": {"0x12": {}}}, "alloc.0x12: expected an address"),
        ({"alloc": {ADDRESS: {"code": "0x600"}}}, "code: expected an even number"),
        ({"alloc": {ADDRESS: {"balanse": "0x1"}}}, f"{ADDRESS}: unknown key 'balanse'; did you mean 'balance'"),
    ],
)
def test_invalid_field_is_named(change: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        check_genesis(GENESIS | change)


def test_unknown_account_key_is_named_once_and_ignored(caplog: pytest.LogCaptureFixture) -> None:
    account = {"balance": "0x1", "secretKey": "0x01", "comment": "treasury"}
    accounts = read_alloc({ADDRESS: account, "0x" + "cd" * 20: account})
    assert accounts[ADDRESS]["balance"] == "0x1"
    (warning,) = caplog.messages
    assert warning.startswith(f"{ADDRESS}: ignoring the unknown key 'comment'")


@pytest.mark.parametrize(("marker", "balance"), [({}, 0), (GENESIS_FORMAT, 5)])
def test_chain_of_the_first_release_keeps_its_hash(tmp_path: Path, marker: dict[str, int], balance: int) -> None:
    (tmp_path / "genesis.json").write_text(json.dumps(GENESIS | {"alloc": {ADDRESS: {"Balance": "0x5"}}}))
    (tmp_path / "chain.json").write_text(json.dumps({"funded": [], **marker}))
    header = load_genesis(read_genesis(tmp_path / "genesis.json"))[1].header
    assert header.hash == loaded(GENESIS | {"alloc": {ADDRESS: {"balance": balance}}})[1]


@pytest.mark.parametrize("block_time_s", [0.2, 1])
def test_block_time_is_read_from_the_data_directory(tmp_path: Path, block_time_s: float) -> None:
    assert read_block_time_s(tmp_path) is None
    prepare_data_directory(tmp_path, ClusterOptions(block_time_s=block_time_s), NOW)
    assert read_block_time_s(tmp_path) == block_time_s
