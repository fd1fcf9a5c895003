"""Tests of the table of sent transactions: lookups by hash and nonce, bounds, and removal when sealed."""

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.rpc_node import sent_transactions
from flashblocks.rpc_node.sent_transactions import SentTransactions

ALICE = TEST_ACCOUNTS[0]


def transaction(nonce: int, value: int = 1) -> Transaction:
    return decode_transaction(
        sign_transaction(
            ALICE.private_key,
            chain_id=901,
            nonce=nonce,
            to=TEST_ACCOUNTS[9].address,
            value=value,
            max_fee_per_gas=10**9,
            max_priority_fee_per_gas=1,
        )
    )


def test_next_nonce_stops_at_first_gap() -> None:
    sent = SentTransactions()
    for nonce in (5, 6, 8):
        sent.add(transaction(nonce), 0.0)
    assert sent.next_nonce(ALICE.address, 5) == 7
    assert sent.next_nonce(ALICE.address, 7) == 7
    assert sent.next_nonce(ALICE.address, 8) == 9
    assert sent.next_nonce(b"\x11" * 20, 3) == 3


def test_replacement_overwrites_and_seal_frees_nonce() -> None:
    sent = SentTransactions()
    old = transaction(0)
    new = transaction(0, value=2)
    sent.add(old, 0.0)
    sent.add(new, 0.0)
    assert sent.get(old.hash) is None
    assert sent.get(new.hash) is new
    sent.on_sealed([old])  # the replaced transaction was included after all
    assert len(sent) == 0
    assert sent.next_nonce(ALICE.address, 0) == 0


def test_count_and_age_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(sent_transactions, "SENT_TRANSACTIONS_MAX", 3)
    monkeypatch.setattr(sent_transactions, "SENT_S_MAX", 10.0)
    sent = SentTransactions()
    for nonce in range(5):
        sent.add(transaction(nonce), float(nonce))
    assert len(sent) == 3
    assert sent.get(transaction(1).hash) is None
    sent.add(transaction(9), 13.5)
    assert len(sent) == 2
    assert sent.get(transaction(4).hash) is not None


def test_size_in_bytes_is_bounded(monkeypatch) -> None:
    first = transaction(0)
    second = transaction(1)
    monkeypatch.setattr(sent_transactions, "SENT_BYTES_MAX", len(first.raw) + len(second.raw))
    sent = SentTransactions()
    for each in (first, second, transaction(2)):
        sent.add(each, 0.0)
    assert (sent.get(first.hash), len(sent)) == (None, 2)


def test_discard_frees_nonce() -> None:
    sent = SentTransactions()
    first, second, third = (transaction(nonce) for nonce in (4, 5, 3))
    for each in (first, second, third):
        sent.add(each, 0.0)
    assert sent.hashes_by_nonce(ALICE.address) == [third.hash, first.hash, second.hash]
    assert sent.hashes() == [first.hash, second.hash, third.hash]
    sent.discard(first.hash)
    sent.discard(first.hash)
    assert sent.get(first.hash) is None
    assert sent.next_nonce(ALICE.address, 3) == 4
    assert sent.hashes_by_nonce(b"\x11" * 20) == []
