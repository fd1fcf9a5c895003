"""eth_config follows the format of EIP-7910 before, between and after forks."""

import zlib
from typing import Any

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.rpc.chain_config import chain_config

START = 1_750_000_000
JOVIAN = 1_750_000_100
KARST = 1_750_000_200


def config_at(timestamp: int) -> tuple[Any, bytes]:
    spec, block, _ = load_genesis(default_genesis(timestamp=START, jovian_time=JOVIAN, karst_time=KARST))
    return chain_config(spec, block.header, timestamp), block.hash


def test_reports_current_next_and_last_fork() -> None:
    found, genesis_hash = config_at(START)
    assert [found[name]["activationTime"] for name in ("current", "next", "last")] == [0, JOVIAN, KARST]
    assert found["current"]["forkId"] == f"0x{zlib.crc32(genesis_hash):08x}"
    times = JOVIAN.to_bytes(8, "big") + KARST.to_bytes(8, "big")
    assert found["last"]["forkId"] == f"0x{zlib.crc32(genesis_hash + times):08x}"
    between, _ = config_at(KARST - 1)
    assert (between["current"], between["next"], between["last"]) == (found["next"], found["last"], found["last"])
    after, _ = config_at(KARST)
    assert after == {"current": found["last"], "last": None, "next": None}


def test_response_format_matches_eip_7910() -> None:
    config = config_at(KARST)[0]["current"]
    members = ["activationTime", "blobSchedule", "chainId", "forkId", "precompiles", "systemContracts"]
    assert list(config) == members
    assert config["chainId"] == "0x385"
    assert config["blobSchedule"] == {"baseFeeUpdateFraction": 0, "max": 0, "target": 0}
    assert config["precompiles"]["P256VERIFY"] == "0x" + "0" * 37 + "100"
    assert config["precompiles"]["BLS12_MAP_FP2_TO_G2"] == "0x" + "0" * 38 + "11"
    assert len(config["precompiles"]) == 18
    assert list(config["precompiles"]) == sorted(config["precompiles"])
    assert list(config["systemContracts"]) == ["BEACON_ROOTS_ADDRESS", "HISTORY_STORAGE_ADDRESS"]
