import pytest

from flashblocks.admission import rejected_nonces
from tests.admission.queue_model import decode_unsigned


@pytest.fixture
def unsigned_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read the sender from the model's transactions, which are too many to sign."""
    monkeypatch.setattr(rejected_nonces, "decode_transaction", decode_unsigned)
