"""Tests of load senders: each nonce is used once, and a released nonce is reused first."""

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.chaos.clients.senders import SenderPool
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.transaction import decode_transaction, recover_sender

ACCOUNTS = [AccountEntry("0x" + account.address.hex(), "0x" + account.private_key.hex()) for account in TEST_ACCOUNTS]


def test_accounts_take_turns_and_sign_for_themselves() -> None:
    senders = SenderPool(901, ACCOUNTS)
    sender, other = senders.sender_and_recipient(13)
    assert sender is senders.all[3]
    assert other is senders.all[4]
    raw, nonce = sender.sign(to=b"\1" * 20, value=5)
    transaction = decode_transaction(raw)
    assert (transaction.nonce, transaction.value, transaction.chain_id) == (nonce, 5, 901)
    assert "0x" + recover_sender(transaction).hex() == sender.address


def test_released_nonce_is_reused_before_new_ones() -> None:
    sender = SenderPool(901, ACCOUNTS).all[0]
    sender.nonce = 7
    assert [sender.sign(to=b"\1" * 20)[1] for _ in range(3)] == [7, 8, 9]
    sender.release_nonce(8)
    sender.release_nonce(7)
    assert [sender.sign(to=b"\1" * 20)[1] for _ in range(3)] == [7, 8, 10]
