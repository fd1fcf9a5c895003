"""Sign transactions with a private key, for the load generator, drills, benchmarks and tests."""

from collections.abc import Sequence

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import RlpItem, encode, encode_uint, minimal_bytes, wrap_list
from flashblocks.execution.primitives.secp256k1 import public_key, sign
from flashblocks.execution.primitives.transaction import (
    ACCESS_LIST_TYPE,
    DYNAMIC_FEE_TYPE,
    LEGACY_TYPE,
    SET_CODE_TYPE,
    AccessList,
    Authorization,
)


def sign_digest(digest: bytes, private_key: bytes) -> tuple[int, int, int]:
    """Sign a 32-byte digest and return (r, s, parity), with s in the lower half of the curve order."""
    signature = sign(digest, private_key)
    return int.from_bytes(signature[:32], "big"), int.from_bytes(signature[32:64], "big"), signature[64]


def address_of(private_key: bytes) -> bytes:
    """Return the address that a private key controls."""
    return keccak256(public_key(private_key))[12:]


def sign_transaction(
    private_key: bytes | None,
    *,
    chain_id: int,
    nonce: int,
    to: bytes | None = None,
    value: int = 0,
    data: bytes = b"",
    gas_limit: int = 21_000,
    max_fee_per_gas: int = 10**9,
    max_priority_fee_per_gas: int = 0,
    access_list: AccessList = (),
    authorization_list: Sequence[Authorization] = (),
    kind: int = DYNAMIC_FEE_TYPE,
) -> bytes:
    """Sign a transaction and return its EIP-2718 bytes.

    Amounts are in wei. Types 0 and 1 use `max_fee_per_gas` as the gas price. Without a key, r and s are zero.
    """
    fee = minimal_bytes(max_fee_per_gas)
    tip = minimal_bytes(max_priority_fee_per_gas)
    tail: list[RlpItem] = [minimal_bytes(gas_limit), to or b"", minimal_bytes(value), data]
    chain = minimal_bytes(chain_id)
    count = minimal_bytes(nonce)
    if kind == LEGACY_TYPE:
        fields: list[RlpItem] = [count, fee, *tail]
        r, s, parity = _signature(keccak256(encode([*fields, chain, b"", b""])), private_key)
        return encode([*fields, *map(minimal_bytes, (35 + 2 * chain_id + parity, r, s))])
    entries: list[RlpItem] = [[address, [slot.to_bytes(32, "big") for slot in slots]] for address, slots in access_list]
    if kind == ACCESS_LIST_TYPE:
        fields = [chain, count, fee, *tail, entries]
    else:
        fields = [chain, count, tip, fee, *tail, entries]
    if kind == SET_CODE_TYPE:
        fields.append([_authorization_fields(entry) for entry in authorization_list])
    signed = b"".join(map(encode, fields))
    r, s, parity = _signature(keccak256(bytes((kind,)) + wrap_list(signed)), private_key)
    return bytes((kind,)) + wrap_list(signed + encode_uint(parity) + encode_uint(r) + encode_uint(s))


def _signature(digest: bytes, private_key: bytes | None) -> tuple[int, int, int]:
    return (0, 0, 0) if private_key is None else sign_digest(digest, private_key)


def _authorization_fields(entry: Authorization) -> RlpItem:
    numbers = minimal_bytes(entry.y_parity), minimal_bytes(entry.r), minimal_bytes(entry.s)
    return [minimal_bytes(entry.chain_id), entry.address, minimal_bytes(entry.nonce), *numbers]
