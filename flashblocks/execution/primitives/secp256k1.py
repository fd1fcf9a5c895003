"""secp256k1 signatures through libsecp256k1, from coincurve or, where coincurve has no wheel, from wallycore.

Both backends use the same formats: 32 bytes for a digest or private key, 65 for a signature (r, s, parity), and 64 for
a public key. An invalid signature or key raises ValueError.
"""

import ctypes
import sys
import warnings
from functools import lru_cache

KEY_CACHE_ENTRIES = 2_048  # more than a load of swaps has senders

if sys.version_info < (3, 13):
    from coincurve import GLOBAL_CONTEXT, PrivateKey
    from coincurve._libsecp256k1 import ffi, lib

    _context = GLOBAL_CONTEXT.ctx
    _key = lru_cache(KEY_CACHE_ENTRIES)(PrivateKey)  # constructing a key takes as long as signing with it

    def sign(digest: bytes, private_key: bytes) -> bytes:
        """Sign a digest deterministically (RFC 6979), with s in the lower half of the curve order."""
        return bytes(_key(private_key).sign_recoverable(digest, hasher=None))

    def public_key(private_key: bytes) -> bytes:
        """Derive the public key of a private key."""
        return bytes(PrivateKey(private_key).public_key.format(compressed=False)[1:])

    def recover(digest: bytes, signature: bytes) -> bytes:
        """Recover the signer's public key, bypassing coincurve's classes, which add 20 % overhead."""
        parsed = ffi.new("secp256k1_ecdsa_recoverable_signature *")
        key = ffi.new("secp256k1_pubkey *")
        if not (
            len(digest) == 32
            and len(signature) == 65
            and signature[64] < 4  # libsecp256k1 aborts the process for a larger recovery id
            and lib.secp256k1_ecdsa_recoverable_signature_parse_compact(_context, parsed, signature, signature[64])
            and lib.secp256k1_ecdsa_recover(_context, key, parsed, digest)
        ):
            raise ValueError("invalid signature")
        written = ffi.new("unsigned char[65]")
        size = ffi.new("size_t *", 65)
        lib.secp256k1_ec_pubkey_serialize(_context, written, size, key, lib.SECP256K1_EC_UNCOMPRESSED)
        found: bytes = ffi.buffer(written)[1:]
        return found

else:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # its types warn on creation, which as an error crashes Python 3.14
        import wallycore
    # SWIG's shared type table is freed too late at shutdown, which crashes Python 3.14; an extra reference leaks it.
    for name in [name for name in sys.modules if name.startswith("swig_runtime_data")]:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(sys.modules[name].type_pointer_capsule))

    PARITY_BASE = 27  # wallycore's first signature byte is this plus the parity, plus 4 for a compressed key

    def sign(digest: bytes, private_key: bytes) -> bytes:
        """Sign a digest deterministically (RFC 6979), with s in the lower half of the curve order."""
        kind = wallycore.EC_FLAG_ECDSA | wallycore.EC_FLAG_RECOVERABLE
        signature = bytes(wallycore.ec_sig_from_bytes(private_key, digest, kind))
        return signature[1:] + bytes(((signature[0] - PARITY_BASE) & 3,))

    def public_key(private_key: bytes) -> bytes:
        """Derive the public key of a private key."""
        return bytes(wallycore.ec_public_key_decompress(wallycore.ec_public_key_from_private_key(private_key))[1:])

    def recover(digest: bytes, signature: bytes) -> bytes:
        """Recover the signer's public key."""
        key = wallycore.ec_sig_to_public_key(digest, bytes((PARITY_BASE + signature[64],)) + signature[:64])
        return bytes(wallycore.ec_public_key_decompress(key)[1:])
