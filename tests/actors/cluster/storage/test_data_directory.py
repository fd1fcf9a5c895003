"""The data directory keeps secrets private, keeps its genesis, and never mixes chains."""

import json
import os
from pathlib import Path

import orjson
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.storage.data_directory import (
    ChainMismatch,
    CustomGenesis,
    prepare_data_directory,
    read_custom_genesis,
    write_secret,
)
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.genesis_files import read_genesis


def test_first_start_creates_chain_and_second_reuses_it(tmp_path: Path) -> None:
    first = prepare_data_directory(tmp_path, ClusterOptions(), 1_800_000_000)
    genesis = orjson.loads((tmp_path / "genesis.json").read_bytes())
    spec, block, _ = load_genesis(genesis)
    assert spec.rules(block.header.timestamp).name == "karst"
    assert first["chain_id"] == 901 and first["genesis_hash"] == "0x" + block.header.hash.hex()
    assert first["begins_at"] == 1_800_000_000 and len(first["funded"]) == 10
    assert block.header.timestamp == 1_800_000_000
    assert prepare_data_directory(tmp_path, ClusterOptions(), 1_900_000_000) == first
    assert orjson.loads((tmp_path / "genesis.json").read_bytes()) == genesis


def test_uses_existing_genesis_file(tmp_path: Path) -> None:
    custom = default_genesis(timestamp=1_800_000_000, jovian_time=1_800_000_060)
    (tmp_path / "genesis.json").write_bytes(orjson.dumps(custom))
    chain = prepare_data_directory(tmp_path, ClusterOptions(), 1_900_000_000)
    assert chain["genesis_hash"] == "0x" + load_genesis(custom)[1].header.hash.hex()
    assert orjson.loads((tmp_path / "genesis.json").read_bytes()) == custom
    with pytest.raises(ChainMismatch, match="chain_id 901, not 902"):
        prepare_data_directory(tmp_path, ClusterOptions(chain_id=902), 1_900_000_000)


def test_old_genesis_keeps_its_hash_and_starts_at_current_time(tmp_path: Path) -> None:
    """Use a genesis like those of superchain-registry: pre-Isthmus, addresses without 0x, no funded dev accounts."""
    document = default_genesis(chain_id=4242, timestamp=1_700_000_001, funded=())
    del document["config"]["isthmusTime"], document["config"]["pragueTime"]
    document["alloc"] = {address[2:]: account for address, account in document["alloc"].items()}
    official = "0x" + load_genesis(document)[1].header.hash.hex()
    file = tmp_path / "official.json"
    options = ClusterOptions(chain_id=4242)
    file.write_bytes(orjson.dumps(document))
    prepare_data_directory(tmp_path / "data", options, 1_800_000_000, read_custom_genesis(file, None))
    chain = prepare_data_directory(tmp_path / "data", options, 1_800_000_000)
    assert chain["genesis_hash"] == official
    assert chain["begins_at"] == 1_799_999_999 and chain["funded"] == []
    prepare_data_directory(tmp_path / "data", options, 1_900_000_000, read_custom_genesis(file, None))
    assert prepare_data_directory(tmp_path / "data", options, 1_900_000_000) == chain
    with pytest.raises(ChainMismatch, match="chain_id 4242, not 901"):
        prepare_data_directory(tmp_path / "other", ClusterOptions(), 1_800_000_000, read_custom_genesis(file, None))
    file.write_bytes(orjson.dumps({**document, "gasLimit": "0x1000000"}))
    with pytest.raises(ChainMismatch, match=official):
        prepare_data_directory(tmp_path / "data", options, 1_800_000_000, read_custom_genesis(file, None))


def test_imports_alloc_from_foundry_and_anvil_dumps(tmp_path: Path) -> None:
    account = {"nonce": 7, "balance": "0x5", "code": "0x6000", "storage": {"0x0": "0x2"}}
    address = bytes.fromhex("aB" * 20)
    for name, document in (
        ("vm", {"0x" + "aB" * 20: account}),
        ("anvil", {"block": {}, "accounts": {"ab" * 20: account}}),
    ):
        file = tmp_path / f"{name}.json"
        directory = tmp_path / name
        file.write_bytes(orjson.dumps(document))
        prepare_data_directory(directory, ClusterOptions(), 1_800_000_000, read_custom_genesis(None, file))
        assert len(prepare_data_directory(directory, ClusterOptions(), 1_800_000_001)["funded"]) == 10
        state = load_genesis(orjson.loads((directory / "genesis.json").read_bytes()))[2]
        assert state.balance(address) == 5
        prepare_data_directory(directory, ClusterOptions(), 1_900_000_000, read_custom_genesis(None, file))


@pytest.mark.parametrize("again", ["0x" + "ab" * 20, "AB" * 20])
def test_rejects_an_alloc_that_repeats_an_account(tmp_path: Path, again: str) -> None:
    file = tmp_path / "alloc.json"
    file.write_text(f'{{"0x{"ab" * 20}": {{"balance": "0x1"}}, "{again}": {{"balance": "0x2"}}}}')
    with pytest.raises(OptionsError, match=r"--alloc .*abab' is repeated"):
        read_custom_genesis(None, file)


@pytest.mark.parametrize(("content", "text"), [("{}", "config and alloc and gasLimit missing"), ("[", "own.json")])
def test_rejects_invalid_genesis_file(tmp_path: Path, content: str, text: str) -> None:
    file = tmp_path / "own.json"
    file.write_text(content)
    with pytest.raises(OptionsError, match=text):
        prepare_data_directory(tmp_path / "data", ClusterOptions(), 1_800_000_000, read_custom_genesis(file, None))


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (ClusterOptions(chain_id=902), "chain_id 901, not 902"),
        (ClusterOptions(block_time_s=1), "block_time_s 2, not 1"),
    ],
)
def test_rejects_directory_of_another_chain(tmp_path: Path, other: ClusterOptions, text: str) -> None:
    prepare_data_directory(tmp_path, ClusterOptions(), 1_800_000_000)
    with pytest.raises(ChainMismatch, match=text):
        prepare_data_directory(tmp_path, other, 1_800_000_000)


def test_secrets_are_private_random_and_never_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    write_secret(path)
    assert path.stat().st_mode & 0o777 == 0o600
    content = path.read_text()
    assert len(bytes.fromhex(content)) == 32
    write_secret(path)
    assert path.read_text() == content
    write_secret(tmp_path / "other")
    assert (tmp_path / "other").read_text() != content


def test_upgrade_can_be_rescheduled_until_it_activates(tmp_path: Path) -> None:
    first = prepare_data_directory(tmp_path, ClusterOptions(upgrades={"karst": 1_800_000_060}), 1_800_000_000)
    options = ClusterOptions(upgrades={"karst": 1_800_000_090, "lagoon": 1_800_000_100})
    for now in (1_800_000_050, 1_800_000_200):  # restart with the same options
        assert prepare_data_directory(tmp_path, options, now) == first
    genesis, rollup = (orjson.loads((tmp_path / name).read_bytes()) for name in ("genesis.json", "rollup.json"))
    assert rollup["karst_time"] == 1_800_000_090 and rollup["lagoon_time"] == 1_800_000_100
    assert [load_genesis(genesis)[0].rules(1_800_000_000 + s).name for s in (89, 90, 100)] == [
        "jovian",
        "karst",
        "lagoon",
    ]
    with pytest.raises(ChainMismatch, match="already activated karst 110 s ago"):
        prepare_data_directory(tmp_path, ClusterOptions(upgrades={"karst": 1_800_000_300}), 1_800_000_200)
    with pytest.raises(ChainMismatch, match="Lagoon cannot begin before Karst"):
        prepare_data_directory(tmp_path / "new", ClusterOptions(upgrades={"karst": 9, "lagoon": 8}), 1)


@pytest.mark.parametrize(
    "options", [ClusterOptions(), ClusterOptions(rewindable=True), ClusterOptions(block_time_s=0.2)]
)
def test_written_genesis_loads_with_matching_rewind_config(tmp_path: Path, options: ClusterOptions) -> None:
    prepare_data_directory(tmp_path, options, 1_800_000_000)
    spec, _, _ = load_genesis(read_genesis(tmp_path / "genesis.json"))
    assert spec.skips_lost_time is spec.is_dev_chain is options.rewindable


def test_rewindable_chain_of_an_earlier_release_becomes_a_development_chain(tmp_path: Path) -> None:
    options = ClusterOptions(rewindable=True)
    prepare_data_directory(tmp_path, options, 1_800_000_000)
    path = tmp_path / "genesis.json"
    genesis = orjson.loads(path.read_text())
    del genesis["config"]["devChain"]
    path.write_bytes(orjson.dumps(genesis))
    for later in (options, ClusterOptions()):  # its edits must stay valid in a run without --dev
        prepare_data_directory(tmp_path, later, 1_800_000_100)
        assert load_genesis(read_genesis(path))[0].is_dev_chain


@pytest.mark.parametrize("block_time_s", [2, 0.2])
def test_chain_of_200_ms_blocks_accepts_a_skipped_gap_in_later_runs(tmp_path: Path, block_time_s: float) -> None:
    chain = prepare_data_directory(tmp_path, ClusterOptions(block_time_s=block_time_s), 1_800_000_000)
    for skip_gap_before in (1_800_030_000, 0):
        options = ClusterOptions(block_time_s=block_time_s, skip_gap_before=skip_gap_before)
        assert prepare_data_directory(tmp_path, options, 1_800_030_000) == chain
        config = orjson.loads((tmp_path / "genesis.json").read_bytes())["config"]
        assert config.get("skipsLostTime", False) is (block_time_s == 0.2)


def test_gap_cannot_be_skipped_with_an_external_component() -> None:
    with pytest.raises(OptionsError, match="--skip-gap cannot be used with --builder: upstream's"):
        ClusterOptions(skip_gap_before=1, seats={"builder": ["1=op-rbuilder"]}).check()


@pytest.mark.parametrize("upgrades", [{"jovian": 1_700_000_060, "karst": 1_700_000_090}, {"jovian": 1_700_000_060}])
def test_new_chain_that_upgrades_to_jovian_starts_under_isthmus_rules(tmp_path: Path, upgrades) -> None:
    custom = CustomGenesis(alloc={"0x" + "77" * 20: {"balance": "0x1"}})
    first = prepare_data_directory(tmp_path, ClusterOptions(upgrades=upgrades), 1_700_000_000, custom)
    genesis = json.loads((tmp_path / "genesis.json").read_text())
    assert len(bytes.fromhex(genesis["extraData"][2:])) == 9  # Jovian's has 17 bytes
    assert (genesis["config"]["jovianTime"], genesis["config"].get("karstTime")) == (
        1_700_000_060,
        upgrades.get("karst"),
    )
    assert prepare_data_directory(tmp_path, ClusterOptions(), 1_800_000_000, custom) == first


def test_jovian_cannot_be_postponed_past_a_jovian_genesis(tmp_path: Path) -> None:
    custom = CustomGenesis(genesis=default_genesis(901, 1_700_000_000, jovian_time=0))
    with pytest.raises(ChainMismatch, match="already follows Jovian rules"):
        prepare_data_directory(tmp_path, ClusterOptions(upgrades={"jovian": 1_700_000_060}), 1_700_000_000, custom)
    assert list(tmp_path.iterdir()) == []


def test_every_file_of_a_new_chain_is_synced(tmp_path: Path, monkeypatch) -> None:
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    prepare_data_directory(tmp_path / "new", ClusterOptions(), 1_700_000_000)
    files = [path for path in (tmp_path / "new").iterdir() if path.is_file()]
    assert {"genesis.json", "chain.json", "jwt.hex", "raft-password"} <= {path.name for path in files}
    assert {path.stat().st_ino for path in (*files, tmp_path / "new", tmp_path)} <= synced
