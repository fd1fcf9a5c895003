"""The curve of Ethereum's signatures, by libsecp256k1: coincurve brings it, and wallycore where coincurve has no wheel.

Both take and give the same bytes: a digest and a private key are 32, a signature is r, s and the parity in 65, a public
key 64. What can be no signature or no key raises ValueError.
"""

import ctypes
import sys
import warnings
from functools import lru_cache

KEY_CACHE_ENTRIES = 256

if sys.version_info < (3, 13):
    from coincurve import GLOBAL_CONTEXT, PrivateKey
    from coincurve._libsecp256k1 import ffi, lib

    _context = GLOBAL_CONTEXT.ctx
    _key = lru_cache(KEY_CACHE_ENTRIES)(PrivateKey)  # making one takes as long as signing with it

    def sign(digest: bytes, private_key: bytes) -> bytes:
        """A signature whose s is in the lower half (RFC 6979: the same each time)."""
        return bytes(_key(private_key).sign_recoverable(digest, hasher=None))

    def public_key(private_key: bytes) -> bytes:
        """The public key of a private one."""
        return bytes(PrivateKey(private_key).public_key.format(compressed=False)[1:])

    def recover(digest: bytes, signature: bytes) -> bytes:
        """The public key whose owner signed; without coincurve's classes, which add a fifth to it."""
        parsed, key = ffi.new("secp256k1_ecdsa_recoverable_signature *"), ffi.new("secp256k1_pubkey *")
        if not (
            len(digest) == 32
            and len(signature) == 65
            and signature[64] < 4  # the library ends the process for more
            and lib.secp256k1_ecdsa_recoverable_signature_parse_compact(_context, parsed, signature, signature[64])
            and lib.secp256k1_ecdsa_recover(_context, key, parsed, digest)
        ):
            raise ValueError("no signature")
        written, size = ffi.new("unsigned char[65]"), ffi.new("size_t *", 65)
        lib.secp256k1_ec_pubkey_serialize(_context, written, size, key, lib.SECP256K1_EC_UNCOMPRESSED)
        found: bytes = ffi.buffer(written)[1:]
        return found

else:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # its types warn while they are made; as an error that crashes Python 3.14
        import wallycore
    # What its types share is let go too late when Python ends, which crashes 3.14: one more reference keeps it.
    for name in [name for name in sys.modules if name.startswith("swig_runtime_data")]:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(sys.modules[name].type_pointer_capsule))

    PARITY_BASE = 27  # wallycore's signatures begin with the parity, from this number on; 4 more: the key is compressed

    def sign(digest: bytes, private_key: bytes) -> bytes:
        """A signature whose s is in the lower half (RFC 6979: the same each time)."""
        kind = wallycore.EC_FLAG_ECDSA | wallycore.EC_FLAG_RECOVERABLE
        signature = bytes(wallycore.ec_sig_from_bytes(private_key, digest, kind))
        return signature[1:] + bytes(((signature[0] - PARITY_BASE) & 3,))

    def public_key(private_key: bytes) -> bytes:
        """The public key of a private one."""
        return bytes(wallycore.ec_public_key_decompress(wallycore.ec_public_key_from_private_key(private_key))[1:])

    def recover(digest: bytes, signature: bytes) -> bytes:
        """The public key whose owner signed."""
        key = wallycore.ec_sig_to_public_key(digest, bytes((PARITY_BASE + signature[64],)) + signature[:64])
        return bytes(wallycore.ec_public_key_decompress(key)[1:])
