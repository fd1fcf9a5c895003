"""A fake EVM that produces real flashblock bodies and payloads, with a hash chain over transactions as state root.

py-evm would cost milliseconds per flashblock, so one schedule would take minutes. The fake keeps the properties that
high availability depends on: the same transactions in the same order on the same parent give the same roots and block
hash, and any other order, transaction or parent gives different ones; per-sender nonces prevent replay; deposits belong
in index 0. All encoding and decoding uses the real wire code.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

import msgspec

from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    decode_body,
    encode_body,
)
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.keccak import keccak256

DEPOSIT_TYPE = 0x7E
GAS_PER_TRANSACTION = 21_000
BASE_FEE_WEI = 1_000_000_000
NO_BLOOM = bytes(256)
NO_WITHDRAWALS = bytes(32)
CACHE_ENTRIES_MAX = 4096


class InvalidTransaction(Exception):
    """A transaction's nonce is too low or too high for the state."""


class State(NamedTuple):
    """Fake execution state: a hash chain over the executed transactions, and each sender's next nonce."""

    root: bytes
    nonces: dict[int, int]


GENESIS_STATE = State(sha256(b"genesis").digest(), {})


class Header(NamedTuple):
    """The header fields of an open block that are known before any transaction executes."""

    number: int
    parent_hash: bytes
    timestamp: int
    prev_randao: bytes
    fee_recipient: bytes
    gas_limit: int
    extra_data: bytes
    parent_beacon_block_root: bytes

    def block_hash(self, state: State) -> bytes:
        """Return the block's hash, given its post-state."""
        place = self.number.to_bytes(8, "big") + self.timestamp.to_bytes(8, "big")
        return sha256(place + self.parent_hash + self.prev_randao + self.extra_data + state.root).digest()


class Block(NamedTuple):
    """An executed block. `envelope` is None for the genesis block."""

    number: int
    hash: bytes
    parent_hash: bytes
    timestamp: int
    state: State
    envelope: Envelope | None

    @property
    def transactions(self) -> tuple[bytes, ...]:
        """The block's raw transactions."""
        return () if self.envelope is None else self.envelope.payload.transactions


def transfer_transaction(sender: int, nonce: int) -> bytes:
    """Return a fake user transaction of about the size of a simple transfer."""
    return b"\x02" + sender.to_bytes(2, "big") + nonce.to_bytes(4, "big") + bytes(100)


@lru_cache(maxsize=CACHE_ENTRIES_MAX)
def sender_and_nonce(raw: bytes) -> tuple[int, int]:
    """Return the sender id and nonce of a fake transaction."""
    return int.from_bytes(raw[1:3], "big"), int.from_bytes(raw[3:7], "big")


@lru_cache(maxsize=CACHE_ENTRIES_MAX)
def transaction_hash(raw: bytes) -> bytes:
    """Return the Keccak-256 hash of a raw transaction."""
    return keccak256(raw)


@lru_cache(maxsize=CACHE_ENTRIES_MAX)
def decode_cached(body: bytes) -> Flashblock:
    """Decode a flashblock body with the real codec. The result is cached for all simulated nodes."""
    return decode_body(body)


def execute(state: State, transactions: Sequence[bytes]) -> State:
    """Return the state after executing the transactions. Raises InvalidTransaction on a wrong nonce."""
    root, nonces = state
    for raw in transactions:
        root = sha256(root + raw).digest()
        if raw[0] == DEPOSIT_TYPE:
            continue
        sender, nonce = sender_and_nonce(raw)
        if nonces.get(sender, 0) != nonce:
            raise InvalidTransaction(f"sender {sender}: nonce {nonce}, expected {nonces.get(sender, 0)}")
        if nonces is state.nonces:
            nonces = dict(nonces)
        nonces[sender] = nonce + 1
    return State(root, nonces)


def header_from_attributes(number: int, parent_hash: bytes, attributes: PayloadAttributes) -> Header:
    """Return the header of the block that these payload attributes start."""
    return Header(
        number,
        parent_hash,
        attributes.timestamp,
        attributes.prev_randao,
        attributes.fee_recipient,
        attributes.gas_limit,
        b"\0" + attributes.eip1559_params,
        attributes.parent_beacon_block_root,
    )


def header_from_base(base: FlashblockBase) -> Header:
    """Return the header described by the base of flashblock 0."""
    return Header(
        base.block_number,
        base.parent_hash,
        base.timestamp,
        base.prev_randao,
        base.fee_recipient,
        base.gas_limit,
        base.extra_data,
        base.parent_beacon_block_root,
    )


def build_flashblock(
    header: Header, payload_id: bytes, index: int, state: State, transaction_count: int, transactions: Sequence[bytes]
) -> Flashblock:
    """Build a flashblock. `state` is the post-state, and `transaction_count` the block's cumulative total."""
    base = None
    if index == 0:
        base = FlashblockBase(
            header.parent_beacon_block_root,
            header.parent_hash,
            header.fee_recipient,
            header.prev_randao,
            header.number,
            header.gas_limit,
            header.timestamp,
            header.extra_data,
            BASE_FEE_WEI,
        )
    diff = FlashblockDiff(
        state.root,
        state.root,
        NO_BLOOM,
        transaction_count * GAS_PER_TRANSACTION,
        header.block_hash(state),
        tuple(transactions),
        NO_WITHDRAWALS,
    )
    return Flashblock(payload_id, index, base, diff, FlashblockMetadata(header.number))


def encode_flashblock(flashblock: Flashblock, parent_hash: bytes) -> FlashblockFrame:
    """Encode a flashblock with the real codec and wrap it in a frame."""
    return build_frame(flashblock, encode_body(flashblock), parent_hash)


def with_wrong_root(frame: FlashblockFrame) -> FlashblockFrame:
    """Return the frame with a state root that its transactions do not produce."""
    flashblock = decode_cached(frame.body)
    diff = msgspec.structs.replace(flashblock.diff, state_root=flashblock.diff.state_root[::-1])
    return encode_flashblock(msgspec.structs.replace(flashblock, diff=diff), frame.parent_hash)


def assemble_envelope(flashblocks: Sequence[Flashblock]) -> Envelope:
    """Assemble flashblocks into a payload envelope."""
    return assemble(flashblocks)
