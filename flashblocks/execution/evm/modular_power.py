"""Modular exponentiation through OpenSSL if Python links it dynamically, else through the built-in `pow`.

`pow` divides by the modulus after every squaring, which is ten times slower than Montgomery multiplication. Precompile
0x05 is priced for the latter: a 16,000-byte exponent with an 8-byte modulus costs 43,000 gas and would take 13 ms.
"""

import ctypes
from functools import cache
from typing import Any

# Below this amount of work (exponent bits × modulus words²), calling OpenSSL costs more than it saves.
OPENSSL_WORK_MIN = 2_000
WORD_BITS = 64
# An odd factor that widens a one-word modulus to two words, for which OpenSSL has a fast path. A result modulo the
# product is also correct modulo the original.
WIDENING_FACTOR = (1 << WORD_BITS) - 59


def mod_pow(base: int, exponent: int, modulus: int) -> int:
    """Return base ** exponent mod modulus. The modulus must be positive."""
    words = (modulus.bit_length() + WORD_BITS - 1) // WORD_BITS
    library = load_libcrypto()
    if library is None or exponent.bit_length() * words * words < OPENSSL_WORK_MIN:
        return pow(base, exponent, modulus)
    twos = (modulus & -modulus).bit_length() - 1
    odd = modulus >> twos
    by_odd = _pow_mod_odd(library, base % odd, exponent, odd) if odd > 1 else 0
    if not twos:
        return by_odd
    # Chinese remainder theorem: x = by_odd (mod odd), x = by_twos (mod 2^twos).
    mask = (1 << twos) - 1
    by_twos = _pow_mod_power_of_two(base & mask, exponent, twos)
    return by_odd + odd * (((by_twos - by_odd) * pow(odd, -1, mask + 1)) & mask)


def _pow_mod_power_of_two(base: int, exponent: int, bits: int) -> int:
    """Return base ** exponent mod 2^bits. Powers of an odd base have period 2^(bits−2); an even base reaches 0."""
    if base & 1:
        return pow(base, exponent & ((1 << bits) - 1), 1 << bits)
    return 0 if exponent >= bits else pow(base, exponent, 1 << bits)


def _pow_mod_odd(library: Any, base: int, exponent: int, modulus: int) -> int:
    if modulus.bit_length() <= WORD_BITS:
        wide = modulus * WIDENING_FACTOR
        # The base must be wide too, so use a larger representative of its residue class.
        return _openssl_mod_pow(library, base + modulus * (WIDENING_FACTOR - 1), exponent, wide) % modulus
    return _openssl_mod_pow(library, base, exponent, modulus)


def _openssl_mod_pow(library: Any, base: int, exponent: int, modulus: int) -> int:
    size = (modulus.bit_length() + 7) // 8
    numbers = [_to_bignum(library, value) for value in (base, exponent, modulus)]
    result = library.BN_new()
    context = library.BN_CTX_new()
    try:
        output = ctypes.create_string_buffer(size)
        done = library.BN_mod_exp(result, *numbers, context) == 1
        if not done or library.BN_bn2binpad(result, output, size) != size:
            return pow(base, exponent, modulus)  # OpenSSL ran out of memory
        return int.from_bytes(output.raw, "big")
    finally:
        for number in (*numbers, result):
            library.BN_free(number)
        library.BN_CTX_free(context)


def _to_bignum(library: Any, value: int) -> Any:
    encoded = value.to_bytes((value.bit_length() + 7) // 8, "big")
    return library.BN_bin2bn(encoded, len(encoded), None)


@cache
def load_libcrypto() -> Any:
    """Return the libcrypto that hashlib is linked with, or None if it is inaccessible (static builds)."""
    pointer = ctypes.c_void_p
    size = ctypes.c_int
    signatures = {
        "BN_CTX_new": (pointer, []),
        "BN_CTX_free": (None, [pointer]),
        "BN_new": (pointer, []),
        "BN_free": (None, [pointer]),
        "BN_bin2bn": (pointer, [ctypes.c_char_p, size, pointer]),
        "BN_mod_exp": (size, [pointer] * 5),
        "BN_bn2binpad": (size, [pointer, ctypes.c_char_p, size]),
    }
    try:
        import _hashlib

        library = ctypes.CDLL(_hashlib.__file__)
        for name, (result, arguments) in signatures.items():
            function = getattr(library, name)
            function.restype = result
            function.argtypes = arguments
    except (ImportError, AttributeError, OSError):
        return None
    return library
