"""The channel under every Raft link: length-prefixed messages over TLS 1.3. Sans-I/O: bytes in, messages out.

Both ends present a certificate (`certificates.py`), and no message is accepted or sent before both are verified. This
replaces PySyncObj's pickled messages and its encryption.
"""

import ssl
from collections.abc import Iterator
from typing import Final, cast

from cryptography.exceptions import UnsupportedAlgorithm

from flashblocks.raft.certificates import Credentials, Identity, read_identity
from flashblocks.wire.keys import keys_of

LENGTH_BYTES: Final = 4
MESSAGE_BYTES_MAX: Final = 96 * 1024 * 1024
"""Maximum size of a message from an authenticated peer."""
HANDSHAKE_BYTES_MAX: Final = 8 * 1024
"""Maximum bytes from a peer that is not yet authenticated, which bounds the certificates that it can have parsed."""
CHUNK_BYTES: Final = 128 * 1024
"""A large message is encrypted in chunks of this size, so that the peer can decrypt the first ones meanwhile."""


class ChannelError(ValueError):
    """The peer uses another protocol, is not authenticated, or sent forged data. The link must be closed."""


class Channel:
    """One end of a TLS connection. After creating it and after each `feed`, send what `take_output` returns."""

    def __init__(self, credentials: Credentials, initiator: bool) -> None:
        self.authority = credentials.authority
        """The authority that signed this end's certificate."""
        self.peer: Identity | None = None
        """The peer's identity, once the TLS handshake is complete and messages can be encrypted."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context = credentials.client if initiator else credentials.server
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not initiator)
        self._handshake_bytes = 0
        self._length = bytearray(LENGTH_BYTES)
        self._message: bytearray | None = None
        self._unfilled = memoryview(self._length)
        """The rest of `_message` or, between messages, of `_length`."""
        if initiator:
            self._continue_handshake()

    def take_output(self) -> bytes:
        """Return the bytes that TLS itself has to send: its handshake, or an alert after an error."""
        return self._outgoing.read()

    def encrypt(self, message: bytes) -> Iterator[bytes]:
        """Encrypt a message and yield the bytes to send, in order."""
        assert self.peer is not None, "cannot encrypt before the TLS handshake"
        view = memoryview(message)
        first = CHUNK_BYTES - LENGTH_BYTES
        self._tls.write(len(message).to_bytes(LENGTH_BYTES, "big") + view[:first])
        yield self._outgoing.read()
        for start in range(first, len(message), CHUNK_BYTES):
            self._tls.write(view[start : start + CHUNK_BYTES])
            yield self._outgoing.read()

    def feed(self, data: bytes | memoryview) -> list[bytearray]:
        """Process received bytes and return the completed messages in order.

        Raises:
            ChannelError: If the TLS handshake fails, or a record or a message's length is invalid.
        """
        try:
            if self.peer is None:
                data = self._feed_handshake(data)
            self._incoming.write(data)
            return [] if self.peer is None else self._read_messages()
        except ssl.SSLError as error:
            raise self._explain(error) from error

    def _feed_handshake(self, data: bytes | memoryview) -> bytes | memoryview:
        """Continue the handshake with as much of `data` as its limit allows, and return the rest."""
        allowed = HANDSHAKE_BYTES_MAX - self._handshake_bytes
        self._handshake_bytes += min(len(data), allowed)
        self._incoming.write(data[:allowed])
        self._continue_handshake()
        if self.peer is None and len(data) >= allowed:
            raise ChannelError(f"TLS handshake is longer than {HANDSHAKE_BYTES_MAX} bytes")
        return data[allowed:]

    def _continue_handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        certificate = self._tls.getpeercert()
        assert certificate, "the context requires a certificate"
        self.peer = read_identity(certificate)

    def _read_messages(self) -> list[bytearray]:
        """Decrypt each length and each message straight into a buffer of its size."""
        messages = []
        while count := self._decrypt_into(self._unfilled):
            self._unfilled = self._unfilled[count:]
            if not self._unfilled and self._message is None:
                self._begin_message()
            if not self._unfilled and self._message is not None:
                messages.append(self._message)
                self._message = None
                self._unfilled = memoryview(self._length)
        return messages

    def _begin_message(self) -> None:
        length = int.from_bytes(self._length, "big")
        if length > MESSAGE_BYTES_MAX:
            raise ChannelError(f"message has {length} bytes, at most {MESSAGE_BYTES_MAX} allowed")
        self._message = bytearray(length)
        self._unfilled = memoryview(self._message)

    def _decrypt_into(self, buffer: memoryview) -> int:
        """Return the number of bytes decrypted; 0 if more input is needed."""
        if not self._incoming.pending and not self._tls.pending():
            return 0
        try:
            count = cast(int, self._tls.read(len(buffer), buffer))  # type: ignore[arg-type]
        except ssl.SSLWantReadError:
            return 0
        if not count:
            raise ChannelError("peer ended the TLS session")
        return count

    def _explain(self, error: ssl.SSLError) -> ChannelError:
        if isinstance(error, ssl.SSLCertVerificationError) or error.reason == "TLSV1_ALERT_UNKNOWN_CA":
            return ChannelError("certificate not trusted: the two members have different Raft passwords or genesis")
        return ChannelError(f"TLS failed: {error.reason}")


def check_tls_policy() -> None:
    """Raise ChannelError if this machine's OpenSSL would refuse every Raft link, by connecting a member to itself."""
    try:
        credentials = Credentials("self-test", keys_of(b"self-test"), b"")
        sender = Channel(credentials, initiator=True)
        receiver = Channel(credentials, initiator=False)
        while output := sender.take_output():
            receiver.feed(output)
            sender, receiver = receiver, sender
    except (ChannelError, ssl.SSLError, UnsupportedAlgorithm) as error:
        raise ChannelError(
            f"Raft links need TLS 1.3 with Ed25519 certificates, which this machine's OpenSSL refuses ({error}); "
            "allow both in its configuration, or set OPENSSL_CONF to a file that does"
        ) from error
