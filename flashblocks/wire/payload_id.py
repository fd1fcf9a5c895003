"""The payload id as op-geth and op-reth compute it, so that every client names one build alike."""

from __future__ import annotations

from hashlib import sha256

from flashblocks.wire.engine import PAYLOAD_ID_BYTES, PayloadAttributes
from flashblocks.wire.keccak import keccak256

PAYLOAD_ID_VERSION = 4
ERA_SHIFT = 3
ERAS = 31
"""Eras are counted 1 to 31 and then from 1 again; 0 is that of a chain that never went back."""
RLP_EMPTY_LIST = b"\xc0"


def era_for_rewind_count(rewinds: int) -> int:
    """The era of a chain that went back so many times."""
    return 1 + (rewinds - 1) % ERAS if rewinds else 0


def payload_era(payload_id: bytes) -> int:
    """The era in which a build began; 0 for the ids of other people's clients."""
    return payload_id[0] >> ERA_SHIFT


def payload_id(parent_hash: bytes, attributes: PayloadAttributes, version: int = PAYLOAD_ID_VERSION) -> bytes:
    """Return the 8 bytes that name the build of `attributes` on `parent_hash`; the first byte is version and era.

    SHA-256 over the fields of Ethereum's id and then OP's: forced transactions by hash, gas limit, EIP-1559
    parameters and, from Jovian on, the minimum base fee. A chain that went back builds on the same parent with the same
    attributes again: the era keeps what was withdrawn from being taken for it.
    """
    digest = sha256()
    digest.update(parent_hash)
    digest.update(attributes.timestamp.to_bytes(8, "big"))
    digest.update(attributes.prev_randao)
    digest.update(attributes.fee_recipient)
    digest.update(RLP_EMPTY_LIST)  # withdrawals: Canyon made the list mandatory, OP keeps it empty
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
