"""Deterministic L1 header fields: those that depend on the parent block and not on transactions.

Our op-node computes the headers of an empty chain locally. The L1 component serves the same headers to third-party
op-nodes.
"""

from typing import Any, Final

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import keccak256

CHAIN_ID: Final = 900
BLOCK_TIME_S: Final = 12
SEED: Final = "flashblocks"
DEPOSIT_CONTRACT: Final = b"\x11" * 19 + b"\x01"
SYSTEM_CONFIG_CONTRACT: Final = b"\x11" * 19 + b"\x02"
PROTOCOL_VERSIONS_CONTRACT: Final = b"\x11" * 19 + b"\x03"
"""L1 addresses of OptimismPortal, SystemConfig and ProtocolVersions. Upstream's tools reject zero addresses."""
BATCHER: Final = TEST_ACCOUNTS[2]
"""The batcher account of a development chain."""
STATE_ROOT: Final = bytes.fromhex("d455df5821952c811464b86b54d0c0b0f0c45a26b1551c1994c55dbfcd3f81cf")
"""Root of the constant state that holds these contracts (`flashblocks.l1.contracts`)."""
GAS_LIMIT: Final = 60_000_000
GAS_FIXED: Final = 21_000
GAS_PER_BYTE: Final = 40
BALANCE_WEI: Final = 10_000 * 10**18
"""The balance reported for every account at every block."""
BASE_FEE_WEI: Final = 1_000_000_000
BASE_FEE_SWING_PERMILLE: Final = 125


def base_fee(parent_hash: bytes) -> int:
    """Return a pseudo-random base fee in wei, within 12.5 % of one gwei."""
    swing = int.from_bytes(keccak256(b"base fee" + parent_hash)[:8], "big") % (2 * BASE_FEE_SWING_PERMILLE + 1)
    return BASE_FEE_WEI * (1000 - BASE_FEE_SWING_PERMILLE + swing) // 1000


def mix_hash(parent_hash: bytes) -> bytes:
    """Return the block's pseudo-random prevRandao value."""
    return keccak256(b"mix hash" + parent_hash)


def beacon_root(parent_hash: bytes) -> bytes:
    """Return the block's pseudo-random parent beacon block root."""
    return keccak256(b"beacon root" + parent_hash)


def build_header(parent_hash: bytes, number: int, timestamp: int, seed: bytes = b"", **content: Any) -> Header:
    """Build a block header. `content` holds the fields that depend on transactions; `seed` is the genesis extraData."""
    return Header(
        parent_hash=parent_hash,
        fee_recipient=bytes(20),
        state_root=STATE_ROOT,
        number=number,
        gas_limit=GAS_LIMIT,
        timestamp=timestamp,
        extra_data=b"" if number else seed[:32],
        prev_randao=mix_hash(parent_hash),
        base_fee_per_gas=base_fee(parent_hash),
        parent_beacon_root=beacon_root(parent_hash),
        **content,
    )


def chain_config() -> dict[str, Any]:
    """Return L1's chain config in geth's genesis format, with every fork up to Prague active at genesis."""
    blocks = "homestead eip150 eip155 eip158 byzantium constantinople petersburg istanbul muirGlacier berlin london"
    blobs = {"target": 6, "max": 9, "baseFeeUpdateFraction": 5_007_716}
    return {
        "chainId": CHAIN_ID,
        **{f"{fork}Block": 0 for fork in (*blocks.split(), "arrowGlacier", "grayGlacier", "mergeNetsplit")},
        **{f"{fork}Time": 0 for fork in ("shanghai", "cancun", "prague")},
        "terminalTotalDifficulty": 0,
        "blobSchedule": {"cancun": {"target": 3, "max": 6, "baseFeeUpdateFraction": 3_338_477}, "prague": blobs},
    }
