"""The authenticated, encrypted channel under every Raft link. Sans-I/O: bytes in, messages out.

Both ends know the cluster's secret. Each sends a hello with a fresh nonce. Two keys, one per direction, are derived
from the secret, the context and both nonces (HKDF-SHA256), and every frame is encrypted with AES-256-GCM using a
counter as its nonce. A frame therefore cannot be read, forged, altered, dropped, reordered or replayed, within a
connection or across connections, and nothing from an unauthenticated peer is decoded beyond the 40-byte hello. This
replaces PySyncObj's pickled messages and its encryption, which is several times slower (see benchmarks/raft_commit.py).
"""

from __future__ import annotations

from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

MAGIC: Final = b"FBRAFT\x00\x01"
NONCE_BYTES: Final = 32
HELLO_BYTES: Final = len(MAGIC) + NONCE_BYTES
LENGTH_BYTES: Final = 4
TAG_BYTES: Final = 16
KEY_BYTES: Final = 32
FRAME_BYTES_MAX: Final = 96 * 1024 * 1024
"""Maximum encrypted frame size from an authenticated peer: one full batch of log entries and its envelope."""
BUFFER_BYTES: Final = 256 * 1024
"""Initial size of a connection's receive buffer, which grows to fit a frame and shrinks afterwards."""
BUFFER_KEPT_BYTES_MAX: Final = 4 * 1024 * 1024
FIRST_FRAME_BYTES_MAX: Final = 1024
"""Maximum size of the first frame (the handshake), which bounds buffering for an unauthenticated peer."""


class ChannelError(ValueError):
    """The peer uses another protocol, does not know the secret, or sent a forged frame. The link must be closed."""


class Channel:
    """One end of an encrypted connection. `nonce` is 32 fresh random bytes; `context` must match on both ends."""

    def __init__(self, secret: bytes, context: bytes, nonce: bytes, initiator: bool) -> None:
        if len(nonce) != NONCE_BYTES:
            raise ValueError(f"nonce has {len(nonce)} bytes, expected {NONCE_BYTES}")
        self._secret = secret
        self._context = context
        self._nonce = nonce
        self._initiator = initiator
        self._encryptor: AESGCM | None = None
        self._decryptor: AESGCM | None = None
        self._sent_frames = 0
        self._received_frames = 0
        self._buffer = bytearray(BUFFER_BYTES)
        self._filled = 0

    @property
    def has_keys(self) -> bool:
        """Whether the peer's hello has arrived, so that frames can be encrypted."""
        return self._encryptor is not None

    @property
    def authenticated(self) -> bool:
        """Whether the peer has sent a valid frame, which proves that it knows the secret."""
        return self._received_frames > 0

    def hello(self) -> bytes:
        """Return the hello, which must be sent first and only once."""
        return MAGIC + self._nonce

    def encrypt(self, message: bytes) -> tuple[bytes, bytes]:
        """Encrypt a message and return (length prefix, ciphertext), to be sent in this order."""
        assert self._encryptor is not None, "cannot encrypt before the peer's hello"
        length = (len(message) + TAG_BYTES).to_bytes(LENGTH_BYTES, "big")
        sealed = self._encryptor.encrypt(self._sent_frames.to_bytes(12, "big"), message, length)
        self._sent_frames += 1
        return length, sealed

    def receive_buffer(self) -> memoryview:
        """Return the non-empty buffer to receive into. Report the bytes written with `advance`."""
        return memoryview(self._buffer)[self._filled :]

    def feed(self, data: bytes) -> list[bytes]:
        """Copy received bytes into the buffer and return the completed messages, like `advance`."""
        messages = []
        rest = memoryview(data)
        while rest:
            space = self.receive_buffer()
            part = rest[: len(space)]
            space[: len(part)] = part
            messages += self.advance(len(part))
            rest = rest[len(part) :]
        return messages

    def advance(self, count: int) -> list[bytes]:
        """Process `count` newly received bytes and return the completed messages in order.

        Raises:
            ChannelError: If the hello or a frame is invalid.
        """
        self._filled += count
        position = 0
        if self._encryptor is None:
            position = self._read_hello()
        messages = []
        while (end := self._frame_end(position)) is not None and end <= self._filled:
            messages.append(self._decrypt_frame(position, end))
            position = end
        self._compact_buffer(position, end)
        return messages

    def _compact_buffer(self, position: int, end: int | None) -> None:
        """Move the unread bytes from `position` to the front of a buffer large enough for the frame ending at `end`."""
        left = self._filled - position
        needed = max(BUFFER_BYTES, 0 if end is None else end - position)
        size = len(self._buffer)
        if needed > size or (size > BUFFER_KEPT_BYTES_MAX and needed < size and left < BUFFER_BYTES):
            larger = bytearray(needed)
            larger[:left] = memoryview(self._buffer)[position : self._filled]
            self._buffer = larger
        elif position and left:
            self._buffer[:left] = self._buffer[position : self._filled]
        self._filled = left

    def _read_hello(self) -> int:
        """Validate the peer's hello so far, derive the keys once it is complete, and return the bytes consumed."""
        start = bytes(self._buffer[: min(self._filled, len(MAGIC))])
        if start != MAGIC[: len(start)]:
            raise ChannelError("peer does not use this version of the raft link protocol")
        if self._filled < HELLO_BYTES:
            return 0
        peer_nonce = bytes(self._buffer[len(MAGIC) : HELLO_BYTES])
        if peer_nonce == self._nonce:
            raise ChannelError("peer echoed this node's hello")
        nonces = (self._nonce, peer_nonce) if self._initiator else (peer_nonce, self._nonce)
        keys = HKDF(SHA256(), 2 * KEY_BYTES, salt=b"".join(nonces), info=self._context).derive(self._secret)
        send_key, receive_key = (
            (keys[:KEY_BYTES], keys[KEY_BYTES:]) if self._initiator else (keys[KEY_BYTES:], keys[:KEY_BYTES])
        )
        self._encryptor = AESGCM(send_key)
        self._decryptor = AESGCM(receive_key)
        return HELLO_BYTES

    def _frame_end(self, position: int) -> int | None:
        """Return the end offset of the frame at `position`, or None until its length and the keys are known."""
        start = position + LENGTH_BYTES
        if self._decryptor is None or self._filled < start:
            return None
        length = int.from_bytes(self._buffer[position:start], "big")
        limit = FRAME_BYTES_MAX if self.authenticated else FIRST_FRAME_BYTES_MAX
        if not TAG_BYTES <= length <= limit:
            raise ChannelError(f"frame of {length} bytes is outside the allowed range of {TAG_BYTES} to {limit}")
        return start + length

    def _decrypt_frame(self, position: int, end: int) -> bytes:
        assert self._decryptor is not None
        start = position + LENGTH_BYTES
        nonce = self._received_frames.to_bytes(12, "big")
        view = memoryview(self._buffer)
        try:
            message = self._decryptor.decrypt(nonce, view[start:end], bytes(view[position:start]))
        except InvalidTag as error:
            raise ChannelError("frame failed authentication: wrong cluster secret or tampered data") from error
        self._received_frames += 1
        return message
