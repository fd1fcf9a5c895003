"""The TLS credentials of a Raft member, derived from the cluster's password so that there is nothing to configure.

The password and the genesis determine an Ed25519 certificate authority (HKDF-SHA256). Every member derives it, and has
it sign a certificate for the member's own name and a fresh key. During a rotation a member trusts the authorities of
two passwords. Certificates do not expire, so no link depends on a clock, and no private key is written to disk.
"""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from flashblocks.wire.keys import Keys

KEY_BYTES: Final = 32
VALID_FROM: Final = datetime(1970, 1, 1, tzinfo=UTC)
VALID_UNTIL: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # no expiry, RFC 5280 §4.1.2.5


class Identity(NamedTuple):
    """The content of a verified certificate."""

    member: str
    authority: str
    """The name of the authority that signed it, which stands for one password."""


class Credentials:
    """One member's TLS contexts for the given passwords. `context` must be the same on all members."""

    def __init__(self, member: str, passwords: Keys, context: bytes) -> None:
        authorities = [_Authority(password, context) for password in passwords.accepted]
        self.passwords = passwords
        self.authority = authorities[0].name
        """The authority that signed this member's certificate."""
        self.trusted_authorities = frozenset(authority.name for authority in authorities)
        own = authorities[0].issue(member)
        trusted = b"".join(authority.certificate() for authority in authorities)
        self.client = _create_context(ssl.PROTOCOL_TLS_CLIENT, own, trusted)
        self.server = _create_context(ssl.PROTOCOL_TLS_SERVER, own, trusted)
        self.server.num_tickets = 0  # a resumed session would skip the verification of certificates


def read_identity(certificate: dict[str, Any]) -> Identity:
    """Return the identity in the result of `getpeercert`; a missing name is empty."""
    subject = dict(part[0] for part in certificate["subject"])
    issuer = dict(part[0] for part in certificate["issuer"])
    return Identity(subject.get("userId", ""), issuer.get("userId", ""))


class _Authority:
    def __init__(self, password: bytes, context: bytes) -> None:
        seed = HKDF(SHA256(), KEY_BYTES, salt=context, info=b"flashblocks raft certificate authority").derive(password)
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.name = self._key.public_key().public_bytes_raw().hex()

    def certificate(self) -> bytes:
        """Return the authority's own certificate in DER."""
        certificate = build_certificate(self.name, self._key.public_key(), self.name, is_authority=True)
        return certificate.sign(self._key, None).public_bytes(Encoding.DER)

    def issue(self, member: str) -> bytes:
        """Return a new private key and its certificate in PEM."""
        key = Ed25519PrivateKey.generate()
        certificate = build_certificate(member, key.public_key(), self.name, is_authority=False).sign(self._key, None)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return private + certificate.public_bytes(Encoding.PEM)


def build_certificate(
    name: str, key: CertificatePublicKeyTypes, issuer: str, *, is_authority: bool
) -> x509.CertificateBuilder:
    """Return a certificate that does not expire, for *issuer* to sign."""
    # An intermediate authority could take the name of the next password's, and so outlive a rotation.
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    return (
        x509.CertificateBuilder()
        .subject_name(_distinguished_name(name))
        .issuer_name(_distinguished_name(issuer))
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(VALID_FROM)
        .not_valid_after(VALID_UNTIL)
        .add_extension(constraints, critical=True)
    )


def _distinguished_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.USER_ID, name)])  # a common name is limited to 64 characters


def _create_context(protocol: int, own: bytes, trusted: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the transport compares the member's name instead
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=trusted)
    with _pipe_path(own) as certificate, _pipe_path(own) as key:  # `ssl` loads them only from paths
        context.load_cert_chain(certificate, key)
    return context


@contextmanager
def _pipe_path(content: bytes) -> Iterator[str]:
    """Yield a path from which up to 4 KiB of `content` can be read once, without writing it to disk.

    `os.memfd_create` is missing from Pythons that are built for an old glibc, such as conda-forge's.
    """
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "wb") as file:
            file.write(content)
        yield f"/proc/self/fd/{reader}"
