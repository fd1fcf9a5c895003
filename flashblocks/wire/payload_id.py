"""Payload ids as computed by op-geth and op-reth, so that all clients use the same id for a build.

The era is passed in the non-standard attribute `era`. On a development chain, it is also in the forkchoice state that
rewinds the clients, which then empty their pools.
"""

from hashlib import sha256

from flashblocks.wire.engine import PAYLOAD_ID_BYTES, PayloadAttributes
from flashblocks.wire.keccak import keccak256

PAYLOAD_ID_VERSION = 4
ERA_SHIFT = 3
ERAS = 31
"""Number of eras. An era counts rewinds from 1 to 31 and then wraps to 1; era 0 means never rewound."""
RLP_EMPTY_LIST = b"\xc0"


def era_for_rewind_count(rewinds: int) -> int:
    """Return the era of a chain that has been rewound this many times."""
    return 1 + (rewinds - 1) % ERAS if rewinds else 0


def is_earlier_era(era: int, current: int) -> bool:
    """Return whether `era` is in the half of the cycle before `current`. A negative era is unknown, and is not."""
    return era >= 0 and current > 0 and era != current and (era == 0 or (current - era) % ERAS <= ERAS // 2)


def payload_era(payload_id: bytes) -> int:
    """Return the era (rewind counter) encoded in a payload id. Ids from third-party clients give 0."""
    return payload_id[0] >> ERA_SHIFT


def with_payload_era(payload_id: bytes, era: int) -> bytes:
    """Return a third-party client's payload id with this era."""
    return bytes((payload_id[0] & ((1 << ERA_SHIFT) - 1) | era << ERA_SHIFT,)) + payload_id[1:]


def payload_id(parent_hash: bytes, attributes: PayloadAttributes, version: int = PAYLOAD_ID_VERSION) -> bytes:
    """Return the 8-byte id of the build of `attributes` on `parent_hash`. The first byte holds version and era.

    The id is a SHA-256 over Ethereum's fields followed by OP's: hashes of the forced transactions, gas limit, EIP-1559
    parameters and, since Jovian, the minimum base fee. After a rewind the chain may build on the same parent with the
    same attributes; the era distinguishes that build from the rewound one.
    """
    digest = sha256()
    digest.update(parent_hash)
    digest.update(attributes.timestamp.to_bytes(8, "big"))
    digest.update(attributes.prev_randao)
    digest.update(attributes.fee_recipient)
    digest.update(RLP_EMPTY_LIST)  # withdrawals: mandatory since Canyon, always empty on OP
    digest.update(attributes.parent_beacon_block_root)
    if attributes.no_tx_pool or attributes.transactions:
        digest.update(bytes((attributes.no_tx_pool,)))
        digest.update(len(attributes.transactions).to_bytes(8, "big"))
        for transaction in attributes.transactions:
            digest.update(keccak256(transaction))
    digest.update(attributes.gas_limit.to_bytes(8, "big"))
    digest.update(attributes.eip1559_params)
    if attributes.min_base_fee is not None:
        digest.update(attributes.min_base_fee.to_bytes(8, "big"))
    return bytes((version | attributes.era << ERA_SHIFT,)) + digest.digest()[1:PAYLOAD_ID_BYTES]
