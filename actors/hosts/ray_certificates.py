"""The TLS credentials of a Ray node, derived from Ray's token so that there is nothing to configure.

The token determines a certificate authority (HKDF-SHA256; P-256, because gRPC does not offer Ed25519). Every host
derives it, and has it sign a certificate for the host's own addresses and a fresh key. Certificates do not expire.
"""

import socket
from collections.abc import Iterable
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from flashblocks.actors.hosts.host_addresses import local_addresses
from flashblocks.raft.certificates import build_certificate

AUTHORITY = "flashblocks ray authority"
NODE = "flashblocks ray node"
SCALAR_BYTES = 31  # always below the order of P-256


def issue_credentials(token: bytes, names: Iterable[str]) -> bytes:
    """Return a new key, its certificate for this host and for *names*, and the authority's certificate, in PEM.

    Ray takes this one file for all three of its variables.
    """
    seed = HKDF(SHA256(), SCALAR_BYTES, salt=None, info=AUTHORITY.encode()).derive(token)
    authority = ec.derive_private_key(int.from_bytes(seed), ec.SECP256R1())
    key = ec.generate_private_key(ec.SECP256R1())
    own = dict.fromkeys((*names, *local_addresses(), socket.gethostname(), "127.0.0.1", "localhost"))
    alternatives = x509.SubjectAlternativeName(_general_name(name) for name in own if name.isascii())
    certificates = (
        build_certificate(NODE, key.public_key(), AUTHORITY, is_authority=False).add_extension(alternatives, False),
        build_certificate(AUTHORITY, authority.public_key(), AUTHORITY, is_authority=True),
    )
    signed = (certificate.sign(authority, SHA256()).public_bytes(Encoding.PEM) for certificate in certificates)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + b"".join(signed)


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name.strip("[]")))
    except ValueError:
        return x509.DNSName(name)
