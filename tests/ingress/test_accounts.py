"""Tests of the ingress's account cache, which is filled by execution clients and updated by the stream."""

from flashblocks.ingress.accounts import AccountCache
from flashblocks.ingress.validation import AccountState

A = b"\xaa" * 20
B = b"\xbb" * 20


def test_cached_account_expires() -> None:
    accounts = AccountCache()
    assert accounts.get(A, 0.0) is None
    accounts.update(A, AccountState(3, 100), 0.0)
    assert accounts.get(A, 10.0) == AccountState(3, 100)
    assert accounts.get(A, 10.1) is None


def test_open_block_balance_overrides_execution_client_balance() -> None:
    """An account funded in the open block may spend in it."""
    accounts = AccountCache()
    accounts.on_flashblock(7, {A: 500})
    assert accounts.update(A, AccountState(0, 0), 0.0) == AccountState(0, 500)
    accounts.on_flashblock(7, {A: 400, B: 1})
    assert accounts.get(A, 0.0) == AccountState(0, 400)
    accounts.on_flashblock(8, {})
    assert accounts.get(A, 0.0) == AccountState(0, 400)
    assert accounts.update(B, AccountState(2, 9), 0.0) == AccountState(2, 9)


def test_replayed_older_block_is_ignored() -> None:
    accounts = AccountCache()
    accounts.on_flashblock(8, {A: 500})
    accounts.on_flashblock(7, {A: 1})
    assert accounts.update(A, AccountState(0, 0), 0.0).balance == 500


def test_included_transactions_advance_the_nonce() -> None:
    accounts = AccountCache()
    accounts.update(A, AccountState(3, 100), 0.0)
    accounts.on_included(A, 3)
    accounts.on_included(A, 2)
    accounts.on_included(B, 9)
    assert accounts.get(A, 0.0) == AccountState(4, 100)
    assert accounts.update(A, AccountState(3, 90), 1.0) == AccountState(4, 90)


def test_nonce_from_a_client_that_had_not_followed_a_rewind_is_corrected_by_the_next_fetch() -> None:
    accounts = AccountCache()
    accounts.update(A, AccountState(23, 100), 0.0)
    accounts.on_included(A, 7)
    assert accounts.update(A, AccountState(7, 100), 11.0).nonce == 8


def test_cache_size_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr("flashblocks.ingress.accounts.ACCOUNTS_MAX", 2)
    accounts = AccountCache()
    for byte in range(5):
        accounts.update(bytes([byte]) * 20, AccountState(0, 0), 0.0)
    assert [byte for byte in range(5) if accounts.get(bytes([byte]) * 20, 0.0)] == [3, 4]


def test_recent_blocks_of_the_stream_override_a_lagging_execution_client():
    cache = AccountCache(streamed_blocks=2)
    address = b"\x01" * 20
    cache.on_flashblock(5, {address: 9})
    cache.on_nonce_raised(address, 70)
    cache.on_flashblock(6, {})
    assert cache.get(address, 0.0) is None, "the balance has yet to be fetched"
    assert cache.update(address, AccountState(0, 0), 0.0) == AccountState(70, 9)
    cache.on_flashblock(8, {})
    assert cache.update(address, AccountState(0, 4), 0.0) == AccountState(70, 4), "a missed block may have changed it"


def test_every_streamed_balance_counts_until_the_stream_skips_a_block() -> None:
    cache = AccountCache(streamed_blocks=4)
    balances = {b"a" * 20: 5, b"b" * 20: 6}
    for address in balances:
        cache.update(address, AccountState(0, 1), 0.0)
    cache.on_flashblock(7, balances)
    assert {address: cache.get(address, 0.0).balance for address in balances} == balances
    cache.on_flashblock(9, {})
    assert cache.update(b"a" * 20, AccountState(0, 2), 0.0, 7).balance == 2
