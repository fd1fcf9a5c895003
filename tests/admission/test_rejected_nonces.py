"""Attribution of rejected nonces to their senders."""

import pytest

from flashblocks.admission import rejected_nonces
from flashblocks.admission.rejected_nonces import REJECTION_TTL_S, RejectedNonces
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction

CLIENT = "192.0.2.1"
SENDERS = [account.address for account in TEST_ACCOUNTS[:3]]
RAWS = [sign_transaction(account.private_key, chain_id=901, nonce=7) for account in TEST_ACCOUNTS[:2]]


def test_undecoded_rejections_count_only_for_their_senders_until_they_expire() -> None:
    rejected = RejectedNonces()
    for raw in (*RAWS, RAWS[0][:-1]):
        rejected.add_undecoded(0.0, CLIENT, 7, raw)
    assert [rejected.has(1.0, CLIENT, sender, 7) for sender in SENDERS] == [True, True, False]
    assert not rejected.has(1.0, CLIENT, SENDERS[0], 8)
    assert not rejected.has(REJECTION_TTL_S, CLIENT, SENDERS[0], 7)


@pytest.mark.parametrize(("limit", "value"), [("UNDECODED_PER_NONCE_MAX", 1), ("UNDECODED_BYTES_MAX", len(RAWS[0]))])
def test_rejections_beyond_a_limit_count_for_the_whole_client(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(rejected_nonces, limit, value)
    rejected = RejectedNonces()
    for raw in RAWS:
        rejected.add_undecoded(0.0, CLIENT, 7, raw)
    assert all(rejected.has(1.0, CLIENT, sender, 7) for sender in SENDERS)
    assert not rejected.has(1.0, "192.0.2.2", SENDERS[2], 7)
