"""Digests of the messages that wallets sign: text (EIP-191) and typed data (EIP-712)."""

import re
from collections.abc import Mapping
from typing import Any

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.wire.hexadecimal import WireError, to_bytes, to_int, to_object

DOMAIN = "EIP712Domain"
DOMAIN_FIELDS = {
    "name": "string",
    "version": "string",
    "chainId": "uint256",
    "verifyingContract": "address",
    "salt": "bytes32",
}
NESTING_DEPTH_MAX = 64
TYPES_MAX = 256
TYPES_TEXT_MAX = 64 * 1024
"""Limit on the characters in all type definitions, because each struct type is hashed with all that it references."""

_ARRAY = re.compile(r"(.+)\[([0-9]{0,9})\]")
_NUMBER = re.compile(r"(u?int)([1-9][0-9]{0,2})?")
_FIXED_BYTES = re.compile(r"bytes([1-9]|[12][0-9]|3[0-2])")

Fields = list[tuple[str, str]]  # (name, type)


def text_digest(message: bytes) -> bytes:
    """Return the digest that personal_sign and eth_sign sign for a message."""
    return keccak256(b"\x19Ethereum Signed Message:\n" + str(len(message)).encode() + message)


def typed_data_digest(value: Any) -> bytes:
    """Return the digest that eth_signTypedData_v4 signs for {types, primaryType, domain, message}. Raises WireError."""
    request = to_object(value, "typed data")
    domain = to_object(request.get("domain"), "domain")
    types = {name: _parse_fields(name, listed) for name, listed in to_object(request.get("types"), "types").items()}
    text = sum(len(kind) + len(field) for fields in types.values() for field, kind in fields)
    if len(types) > TYPES_MAX or text > TYPES_TEXT_MAX:
        raise WireError(f"types: at most {TYPES_MAX} types with {TYPES_TEXT_MAX} characters in total")
    types.setdefault(DOMAIN, [(name, kind) for name, kind in DOMAIN_FIELDS.items() if name in domain])
    primary = request.get("primaryType")
    if not isinstance(primary, str) or primary not in types:
        raise WireError("primaryType: not defined in types")
    hashed = _Types(types)
    signed = b"\x19\x01" + _hash_struct(hashed, DOMAIN, domain, 0)
    if primary != DOMAIN:
        signed += _hash_struct(hashed, primary, request.get("message"), 0)
    return keccak256(signed)


class _Types(dict[str, Fields]):
    """The struct types of one request, with a cache of their type hashes."""

    def __init__(self, types: Mapping[str, Fields]) -> None:
        super().__init__(types)
        self._hashes: dict[str, bytes] = {}

    def hash_of(self, name: str) -> bytes:
        found = self._hashes.get(name)
        if found is None:
            found = self._hashes[name] = keccak256(_encode_type(self, name))
        return found


def _parse_fields(name: str, listed: Any) -> Fields:
    if not isinstance(listed, list):
        raise WireError(f"type {name}: expected an array of fields")
    fields = []
    for each in listed:
        field = to_object(each, f"field of {name}")
        field_name = field.get("name")
        kind = field.get("type")
        if not isinstance(field_name, str) or not isinstance(kind, str):
            raise WireError(f"type {name}: every field needs a name and a type")
        fields.append((field_name, kind))
    return fields


def _hash_struct(types: _Types, name: str, value: Any, depth: int) -> bytes:
    given = to_object(value, name)
    words = [_encode_value(types, kind, given.get(field), f"{name}.{field}", depth + 1) for field, kind in types[name]]
    return keccak256(types.hash_of(name) + b"".join(words))


def _encode_type(types: Mapping[str, Fields], name: str) -> bytes:
    """Return EIP-712's encodeType: the struct's signature, then those of the referenced structs, sorted by name."""
    found = {name}
    unseen = [name]
    while unseen:
        for _, kind in types[unseen.pop()]:
            inner = kind.split("[")[0]
            if inner in types and inner not in found:
                found.add(inner)
                unseen.append(inner)
    ordered = [name, *sorted(found - {name})]
    return "".join(f"{each}({','.join(f'{kind} {field}' for field, kind in types[each])})" for each in ordered).encode()


def _encode_value(types: _Types, kind: str, value: Any, name: str, depth: int) -> bytes:
    """Encode a value as its 32-byte word in EIP-712's encodeData."""
    if depth > NESTING_DEPTH_MAX:
        raise WireError(f"{name}: nested too deeply")
    if kind in types:
        return _hash_struct(types, kind, value, depth)
    if array := _ARRAY.fullmatch(kind):
        if not isinstance(value, list) or (array[2] and len(value) != int(array[2])):
            raise WireError(f"{name}: expected {kind}")
        return keccak256(b"".join(_encode_value(types, array[1], each, name, depth + 1) for each in value))
    if kind == "string" and isinstance(value, str):
        return keccak256(value.encode())
    if kind == "bytes":
        return keccak256(to_bytes(value, None, name))
    if kind == "bool" and isinstance(value, bool):
        return value.to_bytes(32, "big")
    if kind == "address":
        return to_bytes(value, 20, name).rjust(32, b"\0")
    if fixed := _FIXED_BYTES.fullmatch(kind):
        return to_bytes(value, int(fixed[1]), name).ljust(32, b"\0")
    if (number := _NUMBER.fullmatch(kind)) and (bits := int(number[2] or 256)) in range(8, 257, 8):
        return _encode_integer(value, number[1] == "int", bits, name)
    raise WireError(f"{name}: expected {kind}")


def _encode_integer(value: Any, signed: bool, bits: int, name: str) -> bytes:
    """Encode an integer given as a JSON number, a decimal string or a hex quantity."""
    if isinstance(value, str) and re.fullmatch(r"-?[0-9]{1,78}", value):
        value = int(value)
    number = value if isinstance(value, int) and not isinstance(value, bool) else to_int(value, name)
    least, end = (-(1 << bits - 1), 1 << bits - 1) if signed else (0, 1 << bits)
    if not least <= number < end:
        raise WireError(f"{name}: does not fit into {bits} bits")
    return (number % (1 << 256)).to_bytes(32, "big")
