"""What the six programs share. Each is run as `python PROGRAM.py URL [PRIVATE_KEY]`, and exits with 1 if it fails."""

import sys
import time
from typing import Any

from web3 import Web3
from web3.exceptions import TransactionNotFound

DEVELOPMENT_KEY = "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"
WETH = "0x4200000000000000000000000000000000000006"
# Its only function, swap(amount), takes that much WETH from the caller with transferFrom, and pays in ether.
EXCHANGE_CODE = (
    "0x6046600a5f3960465ff36323b872dd5f5233602052306040526004356060525f5f6064601c5f73420000000000"
    "00000000000000000000000000065af161003a575f5ffd5b5f5f5f5f600435335af100"
)
POLL_S = 0.2

w3 = Web3(Web3.HTTPProvider(sys.argv[1]))
account = w3.eth.account.from_key(sys.argv[2] if len(sys.argv) > 2 else DEVELOPMENT_KEY)


def calldata(signature: str, *arguments: Any) -> bytes:
    types = [each for each in signature[signature.index("(") + 1 : -1].split(",") if each]
    return Web3.keccak(text=signature)[:4] + w3.codec.encode(types, arguments)


def pending_nonce() -> int:
    return w3.eth.get_transaction_count(account.address, "pending")


def sign(nonce: int, **fields: Any) -> Any:
    defaults = {"chainId": w3.eth.chain_id, "gas": 200_000, "maxFeePerGas": 10**9, "maxPriorityFeePerGas": 10**6}
    return account.sign_transaction({**defaults, "nonce": nonce, **fields})


def send_and_wait(nonce: int, **fields: Any) -> Any:
    """Return the transaction's first receipt, which is a preconfirmation."""
    return w3.eth.wait_for_transaction_receipt(w3.eth.send_raw_transaction(sign(nonce, **fields).raw_transaction))


def find_receipt(tx_hash: bytes) -> Any:
    try:
        return w3.eth.get_transaction_receipt(tx_hash)
    except TransactionNotFound:
        return None


def wait_until_sealed(tx_hash: bytes) -> Any:
    """Return the final receipt. A preconfirmed one has a zero block hash, and may still change or vanish."""
    while (receipt := find_receipt(tx_hash)) is None or not any(receipt["blockHash"]):
        time.sleep(POLL_S)
    return receipt
