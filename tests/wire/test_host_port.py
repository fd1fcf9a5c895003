"""Parsing of socket addresses."""

import pytest

from flashblocks.wire.host_port import split_host_port


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:8545", ("127.0.0.1", 8545)),
        (":9000", ("", 9000)),
        ("[::1]:80", ("::1", 80)),
        ("localhost:0", ("localhost", 0)),
    ],
)
def test_splits_host_and_port(text: str, address: tuple[str, int]) -> None:
    assert split_host_port(text) == address


@pytest.mark.parametrize("text", ["", "localhost", "1.2.3.4:", "1.2.3.4:x", "1.2.3.4:-1", "1.2.3.4:65536"])
def test_rejects_malformed_address(text: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        split_host_port(text)
