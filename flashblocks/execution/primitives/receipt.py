"""Transaction receipts, their consensus encoding and their storage encoding."""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from flashblocks.execution.primitives.header import DEPOSIT_TYPE, ZERO_BLOOM
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode_bytes, encode_uint, wrap_list

DEPOSIT_RECEIPT_VERSION = 1  # Canyon
PACKED_EMPTY_LOG_BYTES = 64
BLOOM_CACHE_ENTRIES = 1_024  # contract addresses and event signatures repeat often


class Log(msgspec.Struct, frozen=True, gc=False):
    """One event: the contract's address, up to four 32-byte topics, data."""

    address: bytes
    topics: tuple[bytes, ...]
    data: bytes

    def rlp(self) -> bytes:
        """Encode the log as RLP: [address, topics, data]."""
        topics = b"\xa0".join((b"", *self.topics))
        return wrap_list(b"\x94" + self.address + wrap_list(topics) + encode_bytes(self.data))


class LogTotals(NamedTuple):
    """The number of some logs, and the size of their data and topics. A topic counts 33 bytes, as in RLP."""

    log_count: int
    content_bytes: int

    @staticmethod
    def of(logs: Iterable[Log]) -> LogTotals:
        """Add up logs."""
        sizes = [len(log.data) + 33 * len(log.topics) for log in logs]
        return LogTotals(len(sizes), sum(sizes))

    @staticmethod
    def of_receipts(receipts: Iterable[Receipt]) -> LogTotals:
        """Add up the logs of receipts."""
        return LogTotals.of(log for receipt in receipts for log in receipt.logs)

    @staticmethod
    def of_packed(packed: Sequence[bytes]) -> LogTotals:
        """Estimate the totals of packed receipts without decoding them. The size is somewhat too high."""
        log_count = sum(map(packed_log_count, packed))
        return LogTotals(log_count, (sum(map(len, packed)) - log_count * PACKED_EMPTY_LOG_BYTES) * 3 // 4)


class Receipt(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A transaction receipt. Fees and prices are in wei; fields that do not apply in the block's fork are None."""

    type: int
    status: int  # 1 success, 0 failure
    cumulative_gas_used: int
    gas_used: int
    logs: tuple[Log, ...]
    bloom: bytes
    tx_hash: bytes
    contract_address: bytes | None = None
    effective_gas_price: int = 0
    deposit_nonce: int | None = None
    deposit_receipt_version: int | None = None
    l1_gas_price: int | None = None  # the L1 base fee
    l1_gas_used: int | None = None
    l1_fee: int | None = None
    l1_base_fee_scalar: int | None = None
    l1_blob_base_fee: int | None = None
    l1_blob_base_fee_scalar: int | None = None
    operator_fee_scalar: int | None = None
    operator_fee_constant: int | None = None
    da_footprint_gas_scalar: int | None = None
    blob_gas_used: int | None = None  # Jovian: this transaction's DA footprint
    gas_refund: int | None = None  # Lagoon: the sequencer's refund, already subtracted from gas_used

    def consensus_rlp(self) -> bytes:
        """Encode the leaf of the receipts trie: type byte, [status, cumulative gas, bloom, logs, deposit fields]."""
        payload = (
            (b"\x01" if self.status else b"\x80")
            + encode_uint(self.cumulative_gas_used)
            + encode_bytes(self.bloom)
            + (wrap_list(b"".join([log.rlp() for log in self.logs])) if self.logs else b"\xc0")
        )
        if self.type == DEPOSIT_TYPE:
            payload += encode_uint(self.deposit_nonce or 0) + encode_uint(self.deposit_receipt_version or 0)
        encoded = wrap_list(payload)
        return self.type.to_bytes() + encoded if self.type else encoded


def bloom_bits(logs: tuple[Log, ...]) -> int:
    """Return the 2048-bit bloom filter of `logs` as an integer (yellow paper §4.3.1)."""
    bits = 0
    for log in logs:
        bits |= _entry_bloom_bits(log.address)
        for topic in log.topics:
            bits |= _entry_bloom_bits(topic)
    return bits


@lru_cache(BLOOM_CACHE_ENTRIES)
def _entry_bloom_bits(entry: bytes) -> int:
    h = keccak256(entry)
    return 1 << ((h[0] << 8 | h[1]) & 2047) | 1 << ((h[2] << 8 | h[3]) & 2047) | 1 << ((h[4] << 8 | h[5]) & 2047)


def pack_receipt(receipt: Receipt) -> bytes:
    """Serialize a receipt for storage or transfer, without the derivable bloom and transaction hash.

    The format is JSON, because wei amounts exceed MessagePack's 64 bits. Receipts stored by earlier releases also
    contain the transaction hash.
    """
    return msgspec.json.encode(msgspec.structs.replace(receipt, bloom=b"", tx_hash=b""))


def unpack_receipt(packed: bytes, tx_hash: bytes) -> Receipt:
    """Deserialize the output of `pack_receipt`. Raises ValueError for malformed input."""
    receipt = _unpack(packed)
    bloom = bloom_bits(receipt.logs).to_bytes(256, "big") if receipt.logs else ZERO_BLOOM
    return msgspec.structs.replace(receipt, bloom=bloom, tx_hash=tx_hash)


def packed_log_count(packed: bytes) -> int:
    """Return the number of logs of a packed receipt, without decoding it."""
    return packed.count(b'"address"')


def log_addresses(packed: Iterable[bytes]) -> set[bytes]:
    """Return the addresses that emitted logs in these packed receipts. Raises ValueError for malformed input."""
    return {log.address for receipt in map(_unpack, packed) for log in receipt.logs}


_unpack = msgspec.json.Decoder(Receipt).decode
