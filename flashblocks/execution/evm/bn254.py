"""alt_bn128 operations for precompiles 0x06 to 0x08 (EIP-196, EIP-197), using libmcl from the mclbn256 wheel.

Importing this module loads the library (0.1 s), or raises ImportError or OSError. Points use the precompiles'
big-endian encoding, and an invalid point or coordinate raises ValueError.
"""

import ctypes
from typing import Any

FIELD = 21888242871839275222246405745257275088696311157297823662689037894645226208583
ORDER = 21888242871839275222246405745257275088548364400416034343698204186575808495617

G1_BYTES = 64
G2_BYTES = 128
PAIR_BYTES = G1_BYTES + G2_BYTES

_BN_SNARK1 = 4  # libmcl's name for alt_bn128
_COMPILED_TIME_VAR = 44  # word counts of a field element and a scalar in the wheel's build


class _G1(ctypes.Structure):
    _fields_ = (("words", ctypes.c_uint64 * 12),)


class _G2(ctypes.Structure):
    _fields_ = (("words", ctypes.c_uint64 * 24),)


class _Gt(ctypes.Structure):
    _fields_ = (("words", ctypes.c_uint64 * 48),)


class _Scalar(ctypes.Structure):
    _fields_ = (("words", ctypes.c_uint64 * 4),)


def _load_libmcl() -> Any:
    from mclbn256 import mclbn256

    # The module keeps the library file in two byte strings, which are not needed once it is loaded.
    del mclbn256.mclbn256_bs, mclbn256.mcl_bs
    library = mclbn256.load_library("libmclbn256")
    if library.mclBn_init(_BN_SNARK1, _COMPILED_TIME_VAR) != 0:
        raise ImportError("libmclbn256 does not support alt_bn128")
    library.mclBn_verifyOrderG2(1)
    pointer = ctypes.c_void_p
    size = ctypes.c_size_t
    data = ctypes.c_char_p
    library.mclBnFp_setBigEndianMod.argtypes = library.mclBnFr_setBigEndianMod.argtypes = (pointer, data, size)
    library.mclBnFp_getLittleEndian.argtypes = (pointer, size, pointer)
    library.mclBnFp_getLittleEndian.restype = size
    for name in ("mclBnG1_isZero", "mclBnG2_isValid", "mclBnGT_isOne"):
        getattr(library, name).argtypes = (pointer,)
    for name in ("mclBnG1_normalize", "mclBn_finalExp"):
        getattr(library, name).argtypes = (pointer, pointer)
    for name in ("mclBnG1_add", "mclBnG1_mul"):
        getattr(library, name).argtypes = (pointer, pointer, pointer)
    library.mclBn_millerLoopVec.argtypes = (pointer, pointer, pointer, size)
    return library


_FIELD_STRIDE_BYTES = 32  # size of a field element inside a point struct
_FIELD_SIZE = 32
_FIELD_END = FIELD.to_bytes(32, "big")  # big-endian numbers of equal length compare correctly as bytes
_ZERO = bytes(32)
_ONE = (1).to_bytes(32, "big")


_address = ctypes.addressof
_mcl = _load_libmcl()


def _set_field(pointer: int, value: bytes) -> None:
    """Write a big-endian field element to the memory at `pointer`, in libmcl's representation."""
    if _mcl.mclBnFp_setBigEndianMod(pointer, value, _FIELD_SIZE):
        raise ValueError("coordinate is not a field element")


def _decode_g1(data: bytes) -> _G1:
    x = data[:32]
    y = data[32:64]
    if x >= _FIELD_END or y >= _FIELD_END:
        raise ValueError("coordinate is not a field element")
    point = _G1()  # all zeros is the point at infinity
    if x != _ZERO or y != _ZERO:
        pointer = _address(point)
        _set_field(pointer, x)
        _set_field(pointer + _FIELD_STRIDE_BYTES, y)
        _set_field(pointer + 2 * _FIELD_STRIDE_BYTES, _ONE)
        # libmcl's own check also multiplies by the group order, which is redundant on this curve (cofactor 1).
        number = int.from_bytes(x, "big")
        if (pow(int.from_bytes(y, "big"), 2, FIELD) - number * number * number - 3) % FIELD:
            raise ValueError("point is not on the curve")
    return point


def _decode_g2(data: bytes) -> _G2:
    parts = [data[at : at + 32] for at in (32, 0, 96, 64)]  # the precompile has the imaginary part first
    if max(parts) >= _FIELD_END:
        raise ValueError("coordinate is not a field element")
    point = _G2()
    if any(part != _ZERO for part in parts):
        pointer = _address(point)
        for index, part in enumerate((*parts, _ONE)):
            _set_field(pointer + index * _FIELD_STRIDE_BYTES, part)
        if not _mcl.mclBnG2_isValid(pointer):  # on the curve and of the right order (verifyOrderG2)
            raise ValueError("point is not in the subgroup")
    return point


def _encode_g1(point: _G1) -> bytes:
    pointer = _address(point)
    if _mcl.mclBnG1_isZero(pointer):
        return bytes(G1_BYTES)
    _mcl.mclBnG1_normalize(pointer, pointer)
    text = ctypes.create_string_buffer(32)
    parts = []
    for at in (pointer, pointer + _FIELD_STRIDE_BYTES):
        size = _mcl.mclBnFp_getLittleEndian(ctypes.addressof(text), _FIELD_SIZE, at)
        parts.append(text.raw[:size][::-1].rjust(32, b"\0"))
    return b"".join(parts)


def add(data: bytes) -> bytes:
    """Add the two G1 points in 128 bytes of input."""
    a = _decode_g1(data[:64])
    b = _decode_g1(data[64:])
    pointer = _address(a)
    _mcl.mclBnG1_add(pointer, pointer, _address(b))
    return _encode_g1(a)


def multiply(data: bytes) -> bytes:
    """Multiply the G1 point in the first 64 bytes of input by the scalar in the next 32."""
    point = _decode_g1(data[:64])
    scalar = _Scalar()
    _mcl.mclBnFr_setBigEndianMod(_address(scalar), data[64:96], _FIELD_SIZE)
    pointer = _address(point)
    _mcl.mclBnG1_mul(pointer, pointer, _address(scalar))
    return _encode_g1(point)


def pairing(data: bytes) -> bytes:
    """Return a word that says whether the product of the pairings of all (G1, G2) pairs in `data` is one."""
    count = len(data) // PAIR_BYTES
    if count == 0:
        return _ONE
    left = (_G1 * count)()
    right = (_G2 * count)()
    for index in range(count):
        at = index * PAIR_BYTES
        left[index] = _decode_g1(data[at : at + G1_BYTES])
        right[index] = _decode_g2(data[at + G1_BYTES : at + PAIR_BYTES])
    product = _Gt()
    pointer = _address(product)
    _mcl.mclBn_millerLoopVec(pointer, _address(left), _address(right), count)
    _mcl.mclBn_finalExp(pointer, pointer)
    return _ONE if _mcl.mclBnGT_isOne(pointer) else _ZERO
