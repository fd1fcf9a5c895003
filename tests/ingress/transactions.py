"""Signed and decoded transactions for tests of the ingress's core."""

from functools import cache

from eth_account import Account

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import decode_with_sender

KEYS = [bytes([index + 1]) * 32 for index in range(3)]


@cache
def transaction(key: int, nonce: int, tip: int = 1, size_bytes: int = 0) -> Transaction:
    signed = Account.sign_transaction(
        {
            "chainId": 901,
            "nonce": nonce,
            "gas": 21_000,
            "maxFeePerGas": 10**9 + tip,
            "maxPriorityFeePerGas": tip,
            "to": "0x" + "22" * 20,
            "value": 5,
            "type": 2,
            "data": bytes(size_bytes),
        },
        KEYS[key],
    )
    return decode_with_sender(bytes(signed.raw_transaction))
