"""Strict decoding of EIP-2718 transactions. The sender and compressed size are computed on first use.

Supported types: legacy, EIP-2930 (0x01), EIP-1559 (0x02), EIP-7702 (0x04), OP deposits (0x7e) and post-exec
transactions (0x7d). OP chains have no blob transactions.
"""

import re
from typing import NamedTuple

import msgspec

from flashblocks.execution.errors import InvalidEncoding, InvalidTransaction
from flashblocks.execution.primitives.fastlz import fastlz_size
from flashblocks.execution.primitives.header import DEPOSIT_TYPE
from flashblocks.execution.primitives.keccak import EMPTY_HASH, keccak256
from flashblocks.execution.primitives.post_exec import POST_EXEC_TYPE, decode_post_exec
from flashblocks.execution.primitives.rlp import (
    RlpItem,
    decode_list,
    encode,
    encode_bytes,
    minimal_bytes,
    string_payload,
    wrap_list,
)
from flashblocks.execution.primitives.signature import recover_address

LEGACY_TYPE = 0
ACCESS_LIST_TYPE = 1
DYNAMIC_FEE_TYPE = 2
BLOB_TYPE = 3
SET_CODE_TYPE = 4

GAS_TRANSACTION = 21_000
GAS_CREATE = 32_000
GAS_ZERO_BYTE = 4
GAS_NONZERO_BYTE = 16
GAS_FLOOR_PER_TOKEN = 10  # EIP-7623
TOKENS_PER_NONZERO_BYTE = 4
GAS_ACCESS_LIST_ADDRESS = 2_400
GAS_ACCESS_LIST_SLOT = 1_900
GAS_AUTHORIZATION = 25_000  # EIP-7702, PER_EMPTY_ACCOUNT_COST
GAS_INITCODE_WORD = 2  # EIP-3860

UINT64_END = 1 << 64
# Compressed data is at most 33/32 of its length, and the L1 fee exceeds its minimum only from 171 compressed bytes.
MINIMUM_FEE_UP_TO_BYTES = 164
EAGER_COMPRESSION_BYTES_MAX = 4_096
AUTHORIZATION_MAGIC = b"\x05"


class Authorization(NamedTuple):
    """An EIP-7702 authorization, by which an account delegates to the code at `address`."""

    chain_id: int
    address: bytes
    nonce: int
    y_parity: int
    r: int
    s: int

    def authority(self) -> bytes:
        """Recover the account that signed. Raises InvalidTransaction if the signature is invalid."""
        message = encode([minimal_bytes(self.chain_id), self.address, minimal_bytes(self.nonce)])
        return recover_address(keccak256(AUTHORIZATION_MAGIC + message), self.r, self.s, self.y_parity)


AccessList = tuple[tuple[bytes, tuple[int, ...]], ...]


class Transaction(msgspec.Struct, eq=False, gc=False):
    """A decoded transaction. Amounts are wei. `to` is None for a contract creation.

    `sender` and `fastlz_size` are computed once, on first use; `recover_sender` may run in another thread.
    """

    raw: bytes
    type: int
    hash: bytes = b""
    chain_id: int | None = None
    nonce: int = 0
    max_priority_fee_per_gas: int = 0
    max_fee_per_gas: int = 0
    gas_limit: int = 0
    to: bytes | None = None
    value: int = 0
    data: bytes = b""
    access_list: AccessList = ()
    authorization_list: tuple[Authorization, ...] = ()
    is_deposit: bool = False  # type 0x7e, derived from L1
    mint: int = 0  # deposits: wei created for the sender
    source_hash: bytes = b""  # deposits
    is_system: bool = False  # deposits
    intrinsic_gas: int = 0
    floor_gas: int = 0  # EIP-7623
    _signature: tuple[bytes, int, int, int] | None = None  # preimage of the signed digest, r, s, parity
    _sender: bytes | None = None
    _fastlz_size: int | None = None

    @property
    def is_signed(self) -> bool:
        """Whether an account signed the transaction; deposits and post-exec transactions come from the protocol."""
        return self.type not in (DEPOSIT_TYPE, POST_EXEC_TYPE)

    @property
    def sender(self) -> bytes:
        """The sending account, recovered on first use. Raises InvalidTransaction if the signature is invalid."""
        return self._sender or recover_sender(self)

    @property
    def sender_unknown(self) -> bool:
        """Whether the sender has not been recovered yet."""
        return self._sender is None

    @property
    def fastlz_size(self) -> int:
        """Compressed size in bytes, the basis of the L1 fee and of the DA footprint."""
        if self._fastlz_size is None:
            self._fastlz_size = fastlz_size(self.raw)
        return self._fastlz_size

    @property
    def fee_size_max(self) -> int:
        """An upper bound on `fee_size`, which avoids the milliseconds that compressing a large transaction takes."""
        size = len(self.raw)
        return self.fee_size if size <= EAGER_COMPRESSION_BYTES_MAX else size + size // 32 + 1

    @property
    def fee_size(self) -> int:
        """`fastlz_size` for the fee formulas, or 0 without compressing if the minimum fee applies anyway."""
        return 0 if len(self.raw) <= MINIMUM_FEE_UP_TO_BYTES else self._fastlz_size or self.fastlz_size

    def effective_gas_price(self, base_fee: int) -> int:
        """Return the price per gas that the sender pays, in wei."""
        return min(self.max_fee_per_gas, base_fee + self.max_priority_fee_per_gas)

    def __repr__(self) -> str:
        return f"<Transaction type {self.type} 0x{self.hash.hex()}>"


def recover_sender(transaction: Transaction) -> bytes:
    """Recover and cache the sender, which takes about 30 µs."""
    signature = transaction._signature  # read first: another thread may be recovering it
    if transaction._sender is None:
        assert signature is not None
        preimage, r, s, parity = signature
        transaction._sender = recover_address(keccak256(preimage), r, s, parity)
    transaction._signature = None  # free the preimage, which is as large as the transaction
    return transaction._sender


def set_trusted_sender(transaction: Transaction, sender: bytes) -> None:
    """Set the sender as reported by a trusted source, which skips signature recovery."""
    if transaction._sender is None:
        transaction._sender = sender
        transaction._signature = None


def decode_transaction(raw: bytes) -> Transaction:
    """Decode EIP-2718 bytes; raises InvalidTransaction for anything but a canonical transaction of an OP chain."""
    if not raw:
        raise InvalidTransaction("typed transaction too short")
    kind = raw[0]
    try:
        if kind >= 0xC0:
            transaction = _decode_legacy(raw, decode_list(raw))
        elif kind == DYNAMIC_FEE_TYPE:
            transaction = _decode_fast_path(raw) or _decode_dynamic_fee(raw, decode_list(raw[1:]))
        elif kind == DEPOSIT_TYPE:
            transaction = _decode_deposit(raw, decode_list(raw[1:]))
        elif kind == SET_CODE_TYPE:
            transaction = _decode_set_code(raw, decode_list(raw[1:]))
        elif kind == ACCESS_LIST_TYPE:
            transaction = _decode_access_list_tx(raw, decode_list(raw[1:]))
        elif kind == POST_EXEC_TYPE:
            transaction = _decode_post_exec_tx(raw)
        else:
            raise InvalidTransaction("transaction type not supported")
    except InvalidEncoding as error:
        raise InvalidTransaction(str(error)) from error
    transaction.hash = keccak256(raw)
    transaction.intrinsic_gas, transaction.floor_gas = intrinsic_and_floor_gas(
        transaction.data, transaction.to is None, transaction.access_list, len(transaction.authorization_list)
    )
    return transaction


def _uint_pattern(size_max: int) -> bytes:
    """Return a regular expression for a canonical RLP integer of at most `size_max` bytes."""
    longer = b"".join(rb"|%c[^\0].{%d}" % (128 + size, size - 1) for size in range(2, size_max + 1))
    return rb"([\x01-\x80]|\x81[\x80-\xff]%s)" % longer


_FAST_PATH_START = re.compile(
    rb"\x02(?:\xf8.|\xf9..)%s\x94(.{20})%s" % (_uint_pattern(8) * 5, _uint_pattern(32)), re.DOTALL
)
_FAST_PATH_END = re.compile(rb"\xc0([\x80\x01])\xa0([^\0].{31})\xa0([^\0].{31})", re.DOTALL)
_FAST_PATH_END_BYTES = 68


def _decode_fast_path(raw: bytes) -> Transaction | None:
    """Decode the most common form, an EIP-1559 call without an access list. Return None for any other input."""
    end_at = len(raw) - _FAST_PATH_END_BYTES
    start = _FAST_PATH_START.match(raw)
    end = _FAST_PATH_END.match(raw, end_at)
    if start is None or end is None or start.end() >= end_at:
        return None
    payload = raw[start.start(1) :]
    encoded_data = raw[start.end() : end_at]
    data = string_payload(encoded_data)
    if encode_bytes(data) != encoded_data or wrap_list(payload) != raw[1:]:
        return None
    chain, nonce, tip, fee, gas, to, value = start.groups()
    number = int.from_bytes  # a value follows its length prefix, or is a single byte (0x80 for zero)
    tx = Transaction(raw, DYNAMIC_FEE_TYPE)
    tx.chain_id = number(chain[1:]) or chain[0] & 127
    tx.nonce = number(nonce[1:]) or nonce[0] & 127
    tx.max_priority_fee_per_gas = number(tip[1:]) or tip[0] & 127
    tx.max_fee_per_gas = number(fee[1:]) or fee[0] & 127
    tx.gas_limit = number(gas[1:]) or gas[0] & 127
    tx.to, tx.value, tx.data = to, number(value[1:]) or value[0] & 127, data
    parity, r, s = end.groups()
    tx._signature = b"\x02" + wrap_list(payload[: 1 - _FAST_PATH_END_BYTES]), number(r), number(s), parity[0] & 127
    return tx


_LIST_PREFIX = rb"(?:[\xc0-\xf7]|\xf8.|\xf9..|\xfa...)"
_NONCE = re.compile(
    rb"(?:[\x01\x02\x04]%s%s|%s)%s" % (_LIST_PREFIX, _uint_pattern(8), _LIST_PREFIX, _uint_pattern(8)), re.DOTALL
)


def peek_nonce(raw: bytes) -> int | None:
    """Return a signed transaction's nonce without decoding or validating the rest, or None."""
    found = _NONCE.match(raw)
    return None if found is None else int.from_bytes(found[2][1:]) or found[2][0] & 127


def _decode_legacy(raw: bytes, fields: list[RlpItem]) -> Transaction:
    _expect_field_count(fields, 9)
    tx = Transaction(raw, LEGACY_TYPE)
    tx.nonce, tx.gas_limit = _uint64(fields[0]), _uint64(fields[2])
    tx.max_fee_per_gas = tx.max_priority_fee_per_gas = _uint(fields[1])
    tx.to, tx.value, tx.data = _recipient(fields[3]), _uint(fields[4]), _bytes(fields[5])
    v = _uint(fields[6])
    r = _uint(fields[7])
    s = _uint(fields[8])
    if v >= 35:  # EIP-155
        tx.chain_id = (v - 35) >> 1
        signed = [*fields[:6], minimal_bytes(tx.chain_id), b"", b""]
        tx._signature = (encode(signed), r, s, (v - 35) & 1)
    elif v in (27, 28):
        tx.chain_id = None
        tx._signature = (encode(fields[:6]), r, s, v - 27)
    else:
        raise InvalidTransaction("invalid transaction v, r, s values")
    return tx


def _decode_typed(raw: bytes, kind: int, fields: list[RlpItem], signed: int) -> Transaction:
    """Decode the fields common to typed transactions: chain id, nonce, and the signature after `signed` fields."""
    _expect_field_count(fields, signed + 3)
    tx = Transaction(raw, kind)
    tx.chain_id, tx.nonce = _uint(fields[0]), _uint64(fields[1])
    signature = fields[signed:]
    parity, r, s = map(_uint, signature)
    end = len(raw) - sum([1 if len(part) == 1 and part[0] < 128 else 1 + len(part) for part in signature])  # type: ignore
    payload_at = 2 if raw[1] < 248 else raw[1] - 245
    tx._signature = (raw[:1] + wrap_list(raw[payload_at:end]), r, s, parity)
    return tx


def _decode_access_list_tx(raw: bytes, fields: list[RlpItem]) -> Transaction:
    tx = _decode_typed(raw, ACCESS_LIST_TYPE, fields, 8)
    tx.max_fee_per_gas = tx.max_priority_fee_per_gas = _uint(fields[2])
    tx.gas_limit, tx.to, tx.value, tx.data = (
        _uint64(fields[3]),
        _recipient(fields[4]),
        _uint(fields[5]),
        _bytes(fields[6]),
    )
    tx.access_list = _read_access_list(fields[7])
    return tx


def _decode_dynamic_fee(
    raw: bytes, fields: list[RlpItem], kind: int = DYNAMIC_FEE_TYPE, signed: int = 9
) -> Transaction:
    tx = _decode_typed(raw, kind, fields, signed)
    tx.max_priority_fee_per_gas, tx.max_fee_per_gas = _uint(fields[2]), _uint(fields[3])
    tx.gas_limit, tx.to, tx.value, tx.data = (
        _uint64(fields[4]),
        _recipient(fields[5]),
        _uint(fields[6]),
        _bytes(fields[7]),
    )
    tx.access_list = _read_access_list(fields[8])
    return tx


def _decode_set_code(raw: bytes, fields: list[RlpItem]) -> Transaction:
    tx = _decode_dynamic_fee(raw, fields, SET_CODE_TYPE, 10)
    if tx.to is None:
        raise InvalidTransaction("EIP-7702 transaction cannot be used to create contract")
    tx.authorization_list = tuple(_read_authorization(item) for item in _items(fields[9]))
    if not tx.authorization_list:
        raise InvalidTransaction("EIP-7702 transaction with empty auth list")
    return tx


def _decode_deposit(raw: bytes, fields: list[RlpItem]) -> Transaction:
    _expect_field_count(fields, 8)
    tx = Transaction(raw, DEPOSIT_TYPE, is_deposit=True)
    tx.source_hash = _fixed_bytes(fields[0], 32)
    tx._sender, tx.to = _fixed_bytes(fields[1], 20), _recipient(fields[2])
    tx.mint, tx.value, tx.gas_limit = _uint(fields[3]), _uint(fields[4]), _uint64(fields[5])
    system = _uint(fields[6])
    if system > 1:
        raise InvalidTransaction("rlp: invalid boolean value")
    tx.is_system, tx.data = bool(system), _bytes(fields[7])
    return tx


def _decode_post_exec_tx(raw: bytes) -> Transaction:
    decode_post_exec(raw)
    tx = Transaction(raw, POST_EXEC_TYPE)
    tx._sender, tx.to, tx.data = bytes(20), bytes(20), raw[1:]
    return tx


def encode_deposit(
    *,
    source_hash: bytes,
    sender: bytes,
    to: bytes | None,
    mint: int,
    value: int,
    gas_limit: int,
    data: bytes,
    is_system: bool = False,
) -> bytes:
    """Encode a deposit transaction (specs, protocol/deposits.md). Amounts are in wei; `to=None` creates a contract."""
    flag = b"\x01" if is_system else b""
    fields: list[RlpItem] = [source_hash, sender, to or b"", minimal_bytes(mint), minimal_bytes(value)]
    return bytes((DEPOSIT_TYPE,)) + encode([*fields, minimal_bytes(gas_limit), flag, data])


def intrinsic_and_floor_gas(
    data: bytes, creates: bool, access_list: AccessList, authorizations: int
) -> tuple[int, int]:
    """Return a transaction's intrinsic gas (EIP-2028, 2930, 3860, 7702) and its calldata floor (EIP-7623)."""
    zeros = data.count(0)
    nonzeros = len(data) - zeros
    gas = GAS_TRANSACTION + GAS_ZERO_BYTE * zeros + GAS_NONZERO_BYTE * nonzeros + GAS_AUTHORIZATION * authorizations
    if creates:
        gas += GAS_CREATE + GAS_INITCODE_WORD * ((len(data) + 31) >> 5)
    for _, slots in access_list:
        gas += GAS_ACCESS_LIST_ADDRESS + GAS_ACCESS_LIST_SLOT * len(slots)
    return gas, GAS_TRANSACTION + GAS_FLOOR_PER_TOKEN * (zeros + TOKENS_PER_NONZERO_BYTE * nonzeros)


def unsigned_transaction(
    *,
    sender: bytes,
    to: bytes | None,
    data: bytes,
    value: int,
    gas_limit: int,
    access_list: AccessList,
    authorizations: tuple[Authorization, ...],
) -> Transaction:
    """Build an unsigned transaction for eth_call and similar methods. It is never included in a block."""
    tx = Transaction(b"", DYNAMIC_FEE_TYPE, EMPTY_HASH)
    tx.gas_limit = gas_limit
    tx.to = to
    tx.value = value
    tx.data = data
    tx.access_list = access_list
    tx.authorization_list = authorizations
    tx._sender = sender
    tx.intrinsic_gas, tx.floor_gas = intrinsic_and_floor_gas(data, to is None, access_list, len(authorizations))
    return tx


def _expect_field_count(fields: list[RlpItem], count: int) -> None:
    if len(fields) != count:
        raise InvalidEncoding(f"rlp: expected {count} fields, found {len(fields)}")


def _bytes(item: RlpItem) -> bytes:
    if not isinstance(item, bytes):
        raise InvalidEncoding("rlp: expected a byte string")
    return item


def _items(item: RlpItem) -> list[RlpItem]:
    if not isinstance(item, list):
        raise InvalidEncoding("rlp: expected a list")
    return item


def _fixed_bytes(item: RlpItem, size: int) -> bytes:
    value = _bytes(item)
    if len(value) != size:
        raise InvalidEncoding(f"rlp: expected {size} bytes, found {len(value)}")
    return value


def _recipient(item: RlpItem) -> bytes | None:
    return None if item == b"" else _fixed_bytes(item, 20)


def _uint(item: RlpItem, size: int = 32) -> int:
    if type(item) is not bytes:
        raise InvalidEncoding("rlp: expected a byte string")
    if len(item) > size:
        raise InvalidEncoding("rlp: integer too large")
    if item and not item[0]:
        raise InvalidEncoding("rlp: non-canonical integer (leading zero bytes)")
    return int.from_bytes(item)


def _uint64(item: RlpItem) -> int:
    return _uint(item, 8)


def _read_access_list(item: RlpItem) -> AccessList:
    if item == []:
        return ()
    entries = []
    for entry in _items(item):
        pair = _items(entry)
        _expect_field_count(pair, 2)
        keys = tuple(int.from_bytes(_fixed_bytes(key, 32), "big") for key in _items(pair[1]))
        entries.append((_fixed_bytes(pair[0], 20), keys))
    return tuple(entries)


def _read_authorization(item: RlpItem) -> Authorization:
    fields = _items(item)
    _expect_field_count(fields, 6)
    return Authorization(
        _uint(fields[0]),
        _fixed_bytes(fields[1], 20),
        _uint64(fields[2]),
        _uint(fields[3], 1),
        _uint(fields[4]),
        _uint(fields[5]),
    )
