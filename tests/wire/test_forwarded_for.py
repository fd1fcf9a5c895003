"""Tests for determining the client address behind trusted and untrusted proxies."""

import pytest

from flashblocks.wire.forwarded_for import AddressAllowlist, client_address

TRUSTED = AddressAllowlist(("127.0.0.1", "10.1.0.0/16", "2001:db8:1::/48"))


@pytest.mark.parametrize(
    ("socket", "header", "expected"),
    [
        ("127.0.0.1", "", "127.0.0.1"),
        ("127.0.0.1", "8.8.8.8", "8.8.8.8"),
        ("::ffff:127.0.0.1", " 8.8.8.8 ", "8.8.8.8"),
        ("127.0.0.1", "1.1.1.1, 8.8.8.8", "8.8.8.8"),  # the first entry was supplied by the untrusted client
        ("127.0.0.1", "8.8.8.8, 10.1.2.3", "8.8.8.8"),  # a load balancer, then a proxy on this machine
        ("10.1.2.3", "::ffff:8.8.8.8", "8.8.8.8"),
        ("10.2.0.1", "8.8.8.8", "10.2.0.1"),  # the header comes from an untrusted peer
        ("127.0.0.1", "8.8.8.8, nonsense", "127.0.0.1"),
        ("127.0.0.1", "8.8.8.8,", "127.0.0.1"),
        ("127.0.0.1", "400.0.0.1", "127.0.0.1"),
        ("2001:db8:1::7", "2001:DB8:2:3:4:5:6:7", "2001:db8:2:3::"),  # one customer owns an entire /64
        ("", "8.8.8.8", ""),
    ],
)
def test_client_address_is_last_untrusted_hop(socket: str, header: str, expected: str) -> None:
    assert client_address(socket, header, TRUSTED) == expected


def test_wildcard_trusts_all_and_invalid_entry_is_rejected() -> None:
    assert client_address("9.9.9.9", "8.8.8.8", AddressAllowlist("*")) == "8.8.8.8"
    with pytest.raises(ValueError, match="balancer"):
        AddressAllowlist(["balancer"])


def test_untrusted_forwarder_is_reported_once() -> None:
    reported: list[str] = []
    trusted = AddressAllowlist(["10.0.0.9"], reported.append)
    for socket, header in (("10.0.0.7", ""), ("10.0.0.9", "8.8.8.8"), ("10.0.0.7", "8.8.8.8"), ("10.0.0.7", "9.9.9.9")):
        client_address(socket, header, trusted)
    assert reported == ["10.0.0.7"]
    for number in range(100):
        client_address(f"10.1.0.{number}", "8.8.8.8", trusted)
    assert len(reported) == 8
