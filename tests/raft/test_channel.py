"""Tests of the encrypted channel: two ends with the same secret communicate, and all tampering is detected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.raft.channel import (
    BUFFER_BYTES,
    FIRST_FRAME_BYTES_MAX,
    FRAME_BYTES_MAX,
    HELLO_BYTES,
    MAGIC,
    Channel,
    ChannelError,
)

SECRET = b"s" * 32


def channel_pair(
    secrets: tuple[bytes, bytes] = (SECRET, SECRET), contexts: tuple[bytes, bytes] = (b"c", b"c")
) -> tuple[Channel, Channel]:
    dialler = Channel(secrets[0], contexts[0], b"d" * 32, initiator=True)
    listener = Channel(secrets[1], contexts[1], b"l" * 32, initiator=False)
    assert dialler.feed(listener.hello()) == []
    assert listener.feed(dialler.hello()) == []
    return dialler, listener


def encrypted(channel: Channel, message: bytes) -> bytes:
    return b"".join(channel.encrypt(message))


def test_messages_arrive_in_order_in_both_directions():
    dialler, listener = channel_pair()
    assert not listener.authenticated
    assert listener.feed(encrypted(dialler, b"one") + encrypted(dialler, b"") + encrypted(dialler, b"three")) == [
        b"one",
        b"",
        b"three",
    ]
    assert listener.authenticated
    assert dialler.feed(encrypted(listener, b"answer")) == [b"answer"]


def test_plaintext_does_not_appear_on_the_wire():
    dialler, _ = channel_pair()
    assert b"preconfirmation" not in encrypted(dialler, b"preconfirmation" * 10)


@given(
    st.lists(st.one_of(st.integers(0, 300), st.just(BUFFER_BYTES + 100)), min_size=1, max_size=6),
    st.lists(st.integers(1, 400_000), min_size=1, max_size=20),
)
def test_messages_survive_arbitrary_fragmentation(lengths, cuts):
    messages = [bytes([number]) * length for number, length in enumerate(lengths)]
    dialler, listener = channel_pair()
    listener.feed(encrypted(dialler, b"introduction"))
    stream = b"".join(encrypted(dialler, message) for message in messages)
    received = []
    position = 0
    step = 0
    while position < len(stream):
        length = max(cuts[step % len(cuts)], len(stream) // 1000)
        step += 1
        received += listener.feed(stream[position : position + length])
        position += length
    assert received == messages


def test_hello_may_arrive_fragmented_with_first_frame():
    dialler = Channel(SECRET, b"c", b"d" * 32, initiator=True)
    listener = Channel(SECRET, b"c", b"l" * 32, initiator=False)
    dialler.feed(listener.hello())
    stream = dialler.hello() + encrypted(dialler, b"first")
    received = []
    for position in range(len(stream)):
        received += listener.feed(stream[position : position + 1])
        assert listener.has_keys == (position + 1 >= HELLO_BYTES)
    assert received == [b"first"]


@pytest.mark.parametrize("start", [b"GET / HTTP/1.1\r\n", b"\x80\x05cos\nsystem", b"FBRAFT\x00\x02" + bytes(32), b"X"])
def test_rejects_other_protocol_at_first_bytes(start):
    with pytest.raises(ChannelError):
        Channel(SECRET, b"c", b"l" * 32, initiator=False).feed(start)


@pytest.mark.parametrize(
    ("secrets", "contexts"), [((SECRET, b"t" * 32), (b"c", b"c")), ((SECRET, SECRET), (b"c", b"e"))]
)
def test_rejects_wrong_secret_or_context(secrets, contexts):
    dialler, listener = channel_pair(secrets, contexts)
    with pytest.raises(ChannelError):
        listener.feed(encrypted(dialler, b"hello"))
    with pytest.raises(ChannelError):
        dialler.feed(encrypted(listener, b"hello"))


def test_detects_every_flipped_bit():
    frame = encrypted(channel_pair()[0], b"message")
    for bit in range(len(frame) * 8):
        altered = bytearray(frame)
        altered[bit // 8] ^= 1 << bit % 8
        _, listener = channel_pair()
        try:
            # A larger length prefix: still waiting for the rest.
            assert listener.feed(bytes(altered)) == [], f"bit {bit}"
        except ChannelError:
            continue
        with pytest.raises(ChannelError):
            listener.feed(bytes(FIRST_FRAME_BYTES_MAX))


def test_detects_repeated_dropped_and_reordered_frames():
    for order in ([0, 0], [1], [0, 2]):
        dialler, listener = channel_pair()
        frames = [encrypted(dialler, b"%d" % number) for number in range(3)]
        with pytest.raises(ChannelError):
            listener.feed(b"".join(frames[number] for number in order))


def test_rejects_replayed_connection():
    dialler, listener = channel_pair()
    recorded = encrypted(dialler, b"vote for me")
    assert listener.feed(recorded) == [b"vote for me"]
    fresh = Channel(SECRET, b"c", b"m" * 32, initiator=False)
    fresh.feed(dialler.hello())
    with pytest.raises(ChannelError):
        fresh.feed(recorded)


def test_rejects_reflected_frame():
    dialler, _ = channel_pair()
    with pytest.raises(ChannelError):
        dialler.feed(encrypted(dialler, b"mine"))
    own = Channel(SECRET, b"c", b"d" * 32, initiator=False)
    with pytest.raises(ChannelError, match="echoed"):
        own.feed(own.hello())


def test_frame_length_limit_is_lower_before_authentication():
    _, listener = channel_pair()
    with pytest.raises(ChannelError, match="allowed"):
        listener.feed((FIRST_FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    dialler, listener = channel_pair()
    listener.feed(encrypted(dialler, b"proof"))
    listener.feed((FIRST_FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    for length in (FRAME_BYTES_MAX + 1, 15, 0):
        dialler, listener = channel_pair()
        listener.feed(encrypted(dialler, b"proof"))
        with pytest.raises(ChannelError, match="allowed"):
            listener.feed(length.to_bytes(4, "big"))


def test_buffer_shrinks_after_large_frame():
    dialler, listener = channel_pair()
    listener.feed(encrypted(dialler, b"proof"))
    large = encrypted(dialler, bytes(6_000_000))
    assert listener.feed(large) == [bytes(6_000_000)]
    listener.feed(encrypted(dialler, b"small"))
    assert len(listener.receive_buffer()) <= BUFFER_BYTES


def test_hello_contains_only_magic_and_nonce():
    assert Channel(SECRET, b"c", b"n" * 32, initiator=True).hello() == MAGIC + b"n" * 32
    with pytest.raises(ValueError, match="nonce"):
        Channel(SECRET, b"c", b"short", initiator=True)
