"""Tests of the limits on the transactions that the ingress keeps for rewinds."""

import pytest

from flashblocks.ingress import recently_sealed
from flashblocks.ingress.recently_sealed import RecentlySealed
from tests.ingress.transactions import transaction


@pytest.mark.parametrize(("limit", "value"), [("SEALED_TRANSACTIONS_MAX", 3), ("SEALED_BYTES_MAX", 3_600)])
def test_oldest_are_evicted_and_each_is_returned_once(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(recently_sealed, limit, value)
    sealed = RecentlySealed()
    for _ in range(2):
        for number in range(5):
            sealed.add(number, transaction(0, number, size_bytes=1_000))
        sender = transaction(0, 0).sender
        assert [nonce for nonce in range(6) if sealed.has_nonce(sender, nonce)] == [2, 3, 4]
        assert [each.nonce for each in sealed.pop_after(2)] == [3, 4]
        assert [nonce for nonce in range(6) if sealed.has_nonce(sender, nonce)] == [2]
        assert [each.nonce for each in sealed.pop_after(0)] == [2]
