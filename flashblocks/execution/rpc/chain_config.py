"""eth_config (EIP-7910): the fork configuration that is active at the head, and the scheduled ones.

OP chains have no blobs, so the blob schedule is all zeros, as on Base. No specification defines how OP forks enter
`forkId`; here each contributes its activation time, as EIP-6122 specifies for Ethereum's forks.
"""

import zlib
from typing import Any

import msgspec

from flashblocks.execution.block.system_calls import BEACON_ROOTS_ADDRESS
from flashblocks.execution.block.transact import precompile_addresses
from flashblocks.execution.chain_spec import FORK_TIMES, ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.wire.hexadecimal import data, quantity

PRECOMPILE_NAMES = (
    "ECREC", "SHA256", "RIPEMD160", "ID", "MODEXP", "BN254_ADD", "BN254_MUL", "BN254_PAIRING", "BLAKE2F",
    "KZG_POINT_EVALUATION", "BLS12_G1ADD", "BLS12_G1MSM", "BLS12_G2ADD", "BLS12_G2MSM", "BLS12_PAIRING_CHECK",
    "BLS12_MAP_FP_TO_G1", "BLS12_MAP_FP2_TO_G2",
)  # fmt: skip
"""EIP-7910 names of the precompiles, in address order from 0x01."""
P256_VERIFY = 0x100


def chain_config(spec: ChainSpec, genesis: Header, timestamp: int) -> dict[str, Any]:
    """Return the `current`, `next` and `last` configurations at `timestamp`; null if no fork is scheduled."""
    times = set(msgspec.structs.asdict(spec)[name] for name in FORK_TIMES) - {None}
    later = sorted(time for time in times if time > timestamp)
    current = max(time for time in times if time <= timestamp)
    return {
        "current": _config_at(spec, genesis, times, current),
        "last": _config_at(spec, genesis, times, later[-1]) if later else None,
        "next": _config_at(spec, genesis, times, later[0]) if later else None,
    }


def _config_at(spec: ChainSpec, genesis: Header, times: set[int], activation: int) -> dict[str, Any]:
    rules = spec.rules(activation)
    names = {number: name for number, name in enumerate(PRECOMPILE_NAMES, start=1)} | {P256_VERIFY: "P256VERIFY"}
    precompiles = {names[int.from_bytes(address, "big")]: data(address) for address in precompile_addresses(rules)}
    contracts = {"BEACON_ROOTS_ADDRESS": data(BEACON_ROOTS_ADDRESS)}
    if rules.isthmus:
        contracts["HISTORY_STORAGE_ADDRESS"] = data(HISTORY_ADDRESS)
    fork_id = zlib.crc32(genesis.hash)
    for time in sorted(time for time in times if genesis.timestamp < time <= activation):
        fork_id = zlib.crc32(time.to_bytes(8, "big"), fork_id)
    return {
        "activationTime": 0 if activation <= genesis.timestamp else activation,
        "blobSchedule": {"baseFeeUpdateFraction": 0, "max": 0, "target": 0},
        "chainId": quantity(spec.chain_id),
        "forkId": data(fork_id.to_bytes(4, "big")),
        "precompiles": dict(sorted(precompiles.items())),
        "systemContracts": contracts,
    }
