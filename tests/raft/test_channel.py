"""Tests of the TLS channel: two ends with the same password communicate, and all tampering is detected."""

import contextlib
import os
import ssl

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.raft.certificates import Credentials, _Authority
from flashblocks.raft.channel import (
    CHUNK_BYTES,
    HANDSHAKE_BYTES_MAX,
    LENGTH_BYTES,
    MESSAGE_BYTES_MAX,
    Channel,
    ChannelError,
    check_tls_policy,
)
from flashblocks.wire.keys import keys_of
from tests.raft.channels import channel_pair, credentials, encrypted


def test_both_ends_learn_the_peers_name_and_exchange_messages_over_tls_1_3():
    name = "a name that is longer than a common name may be, and not in ASCII: é" * 2
    dialler, listener = channel_pair(credentials(name))
    assert (dialler.peer.member, listener.peer.member) == ("listener", name)
    assert dialler._tls.version() == "TLSv1.3"
    sent = [b"preconfirmation", b"", b"three"]
    stream = b"".join(encrypted(dialler, message) for message in sent)
    assert b"preconfirmation" not in stream
    assert listener.feed(stream) == sent
    assert dialler.feed(encrypted(listener, b"answer")) == [b"answer"]


@settings(max_examples=15)
@given(
    st.lists(
        st.integers(0, 300) | st.integers(CHUNK_BYTES - 6, CHUNK_BYTES) | st.just(300_000), min_size=1, max_size=6
    ),
    st.lists(st.integers(1, 400_000), min_size=1, max_size=20),
)
def test_messages_and_the_end_of_the_handshake_survive_arbitrary_fragmentation(lengths, cuts):
    messages = [bytes([number]) * length for number, length in enumerate(lengths)]
    dialler = Channel(credentials("dialler"), initiator=True)
    listener = Channel(credentials("listener"), initiator=False)
    listener.feed(dialler.take_output())
    dialler.feed(listener.take_output())
    stream = dialler.take_output() + b"".join(encrypted(dialler, message) for message in messages)
    received = []
    position = 0
    step = 0
    while position < len(stream):
        length = max(cuts[step % len(cuts)], len(stream) // 200)
        step += 1
        received += listener.feed(stream[position : position + length])
        position += length
    assert received == messages


@pytest.mark.parametrize("initiator", [True, False])
@pytest.mark.parametrize("start", [b"GET / HTTP/1.1\r\n", b"\x80\x05cos\nsystem"])
def test_rejects_other_protocol_at_first_bytes(initiator, start):
    channel = Channel(credentials("listener"), initiator)
    channel.feed(start[:2])
    with pytest.raises(ChannelError):
        channel.feed(start[2:])


@pytest.mark.parametrize("other", [{"password": b"t" * 32}, {"context": b"e"}])
def test_wrong_password_or_context_is_explained_at_both_ends(other):
    dialler = Channel(credentials("dialler", **other), initiator=True)
    listener = Channel(credentials("listener"), initiator=False)
    listener.feed(dialler.take_output())
    for sender, receiver in ((listener, dialler), (dialler, listener)):
        with pytest.raises(ChannelError, match="different Raft passwords"):
            receiver.feed(sender.take_output())


@pytest.mark.parametrize(
    ("version", "reason"), [(ssl.TLSVersion.TLSv1_3, "CERTIFICATE"), (ssl.TLSVersion.TLSv1_2, "UNSUPPORTED_PROTOCOL")]
)
def test_rejects_client_without_certificate_or_with_older_tls(version, reason):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing)
    listener = Channel(credentials("listener"), initiator=False)

    def run_handshake() -> None:
        for _ in range(2):
            with contextlib.suppress(ssl.SSLWantReadError):
                client.do_handshake()
            listener.feed(outgoing.read())
            incoming.write(listener.take_output())

    with pytest.raises(ChannelError, match=reason):
        run_handshake()
    assert listener.peer is None


@pytest.mark.parametrize("order", [[0, 0], [1], [0, 2], ["altered"], ["reflected"], ["of another connection"]])
def test_detects_tampering(order):
    dialler, listener = channel_pair()
    records = {number: encrypted(dialler, b"%d" % number) for number in range(3)}
    records["altered"] = records[0][:-1] + bytes([records[0][-1] ^ 1])
    records["reflected"] = encrypted(listener, b"0")
    if order == ["of another connection"]:
        records[order[0]] = encrypted(channel_pair()[0], b"0")
    with pytest.raises(ChannelError):
        listener.feed(b"".join(records[name] for name in order))


def test_handshake_and_messages_are_limited_in_size():
    endless_hello = b"\x16\x03\x01\x40\x00" + b"\x01\x01\x00\x00" + bytes(HANDSHAKE_BYTES_MAX)
    with pytest.raises(ChannelError, match="longer than"):
        Channel(credentials("listener"), initiator=False).feed(endless_hello)
    dialler, listener = channel_pair()
    dialler._tls.write((MESSAGE_BYTES_MAX + 1).to_bytes(LENGTH_BYTES, "big"))
    with pytest.raises(ChannelError, match="allowed"):
        listener.feed(dialler.take_output())


def test_credentials_load_on_a_python_without_memfd_and_leave_no_descriptor_open(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda-forge's build
    before = set(os.listdir("/proc/self/fd"))
    _, listener = channel_pair(Credentials("dialler", keys_of(b"s" * 32), b"c"))
    assert listener.peer.member == "dialler"
    assert set(os.listdir("/proc/self/fd")) <= before


def test_self_test_passes_here_and_names_the_remedy_where_tls_is_refused(monkeypatch):
    check_tls_policy()
    feed = Channel.feed

    def refuse_certificate(channel, data):
        messages = feed(channel, data)
        if channel.peer is not None:
            raise ssl.SSLError("no shared signature algorithms")
        return messages

    monkeypatch.setattr(Channel, "feed", refuse_certificate)
    with pytest.raises(ChannelError, match=r"no shared signature algorithms.*OPENSSL_CONF"):
        check_tls_policy()


def test_handshake_limit_counts_all_pieces_and_a_message_may_reach_its_own(monkeypatch):
    endless_hello = b"\x16\x03\x01\x40\x00" + b"\x01\x01\x00\x00" + bytes(HANDSHAKE_BYTES_MAX)
    listener = Channel(credentials("listener"), initiator=False)
    listener.feed(endless_hello[: HANDSHAKE_BYTES_MAX - 1])
    with pytest.raises(ChannelError, match="longer than"):
        listener.feed(b"\0")
    monkeypatch.setattr("flashblocks.raft.channel.MESSAGE_BYTES_MAX", 3)
    dialler, listener = channel_pair()
    assert listener.feed(encrypted(dialler, b"abc")) == [b"abc"]


def test_only_the_authority_can_sign_certificates():
    authority = _Authority(b"s" * 32, b"c")
    own = x509.load_der_x509_certificate(authority.certificate())
    issued = x509.load_pem_x509_certificate(authority.issue("member"))
    found = [(each.critical, each.value.ca, each.value.path_length) for each in (*own.extensions, *issued.extensions)]
    assert found == [(True, True, 0), (True, False, None)]
