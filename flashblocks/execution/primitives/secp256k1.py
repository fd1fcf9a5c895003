"""secp256k1 signatures through libsecp256k1, which wallycore wraps.

A digest or private key has 32 bytes, a signature (r, s, parity) 65, and a public key 64. An invalid signature or key
raises ValueError.
"""

import ctypes
import sys
import warnings

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # its types warn on creation, which as an error crashes Python
    import wallycore
# SWIG's shared type table is freed too late at shutdown, which crashes Python; an extra reference leaks it.
for name, module in sys.modules.copy().items():  # a copy, because another thread may be importing
    if name.startswith("swig_runtime_data"):
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(module.type_pointer_capsule))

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
