"""A chain's identity, as text and as the mark of a data directory."""

import pytest

from flashblocks.wire.chain_identity import (
    IDENTITY_FILE,
    UNKNOWN_CHAIN,
    ChainIdentity,
    OtherChainData,
    claim_directory,
    read_directory_identity,
)

CHAIN = ChainIdentity("901", "0x11", "aa")


def test_header_may_be_missing_or_have_further_fields():
    assert CHAIN.headers == {"Flashblocks-Chain": "901/0x11/aa"}
    assert ChainIdentity.decode("901/0x11/aa/later") == CHAIN
    assert ChainIdentity.decode(None) == UNKNOWN_CHAIN
    assert UNKNOWN_CHAIN.headers == {}


def test_directory_remembers_all_that_any_process_knew(tmp_path):
    for known in (ChainIdentity("901"), CHAIN, UNKNOWN_CHAIN, ChainIdentity(genesis_hash="0x11")):
        claim_directory(tmp_path / "new", known)
    assert (tmp_path / "new" / IDENTITY_FILE).read_text() == '["901","0x11","aa"]\n'


def test_directory_of_another_chain_is_refused_and_unchanged(tmp_path):
    claim_directory(tmp_path, ChainIdentity("902"))
    with pytest.raises(OtherChainData, match=r"another chain \(chain id 902\), not of this one \(chain id 901, "):
        claim_directory(tmp_path, CHAIN)
    assert read_directory_identity(tmp_path) == ChainIdentity("902")


@pytest.mark.parametrize("content", [b"", bytes(20), b'["901", 1]', b"\xff"])
def test_damaged_mark_is_replaced(tmp_path, content):
    (tmp_path / IDENTITY_FILE).write_bytes(content)
    claim_directory(tmp_path, CHAIN)
    assert read_directory_identity(tmp_path) == CHAIN
