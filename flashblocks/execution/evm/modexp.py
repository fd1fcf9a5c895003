"""Modular exponentiation for precompile 0x05 (EIP-198; gas of EIP-2565, and of EIP-7883 since Osaka).

py-evm's version wrongly returns 0 for an empty base with exponent 0, where the result is 1 mod m. It
also uses the built-in `pow`, which is ten times slower than the gas price assumes.
"""

import gmpy2

Bytes = bytes | memoryview

HEAD_BYTES = 96
GAS_MINIMUM = 200
GAS_DIVISOR = 3
OSAKA_GAS_MINIMUM = 500
OSAKA_SMALL_BYTES = 32  # multiplication has a flat price up to this size of base and modulus
OSAKA_SMALL_GAS = 16
OSAKA_LENGTH_BYTES_MAX = 1_024  # EIP-7823; applies to each of base, exponent and modulus
# In exponent bytes × modulus bytes². A shorter call keeps the GIL, because getting it back can take milliseconds.
GIL_RELEASE_WORK_MIN = 16_000


def modexp_lengths(data: Bytes) -> tuple[int, int, int]:
    """Return the lengths of base, exponent and modulus, in bytes."""
    head = bytes(data[:HEAD_BYTES]).ljust(HEAD_BYTES, b"\0")
    return int.from_bytes(head[:32], "big"), int.from_bytes(head[32:64], "big"), int.from_bytes(head[64:], "big")


def modexp_gas(data: Bytes, osaka: bool = False) -> int:
    """Return the gas cost of a MODEXP call with this input."""
    base_size, exponent_size, modulus_size = modexp_lengths(data)
    start = HEAD_BYTES + base_size
    first = bytes(data[start : start + min(exponent_size, 32)]).ljust(min(exponent_size, 32), b"\0")
    iterations = max(int.from_bytes(first, "big").bit_length() - 1, 0)
    if exponent_size > 32:
        iterations += (16 if osaka else 8) * (exponent_size - 32)
    longest = max(base_size, modulus_size)
    words = (longest + 7) // 8
    if osaka:
        multiplication = 2 * words * words if longest > OSAKA_SMALL_BYTES else OSAKA_SMALL_GAS
        return max(OSAKA_GAS_MINIMUM, multiplication * max(iterations, 1))
    return max(GAS_MINIMUM, words * words * max(iterations, 1) // GAS_DIVISOR)


def modexp(data: Bytes) -> bytes:
    """Return base ** exponent mod modulus, as long as the modulus. Call this only after charging the gas."""
    base_size, exponent_size, modulus_size = modexp_lengths(data)
    if modulus_size == 0:
        return b""
    start = HEAD_BYTES
    numbers = []
    for size in (base_size, exponent_size, modulus_size):
        piece = data[start : start + size]
        # Bytes beyond the input count as zeros; shifting appends them without allocating the padding first.
        numbers.append(int.from_bytes(piece, "big") << 8 * (size - len(piece)))
        start += size
    base, exponent, modulus = numbers
    with gmpy2.context(allow_release_gil=exponent_size * modulus_size**2 >= GIL_RELEASE_WORK_MIN):
        result = int(gmpy2.powmod(base, exponent, modulus)) if modulus else 0
    return result.to_bytes(modulus_size, "big")
