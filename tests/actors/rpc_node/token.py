"""Signed transactions for a test token whose transfers emit logs."""

from flashblocks.chaos.clients.erc20 import DEPLOY_GAS, deployment_code, transfer_calldata
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256

ALICE = TEST_ACCOUNTS[0]
TRANSFER_TOPIC = data(keccak256(b"Transfer(address,address,uint256)"))
TOKEN = bytes.fromhex("5fbdb2315678afecb367f032d93f642f64180aa3")  # Alice's first contract


def deployment() -> bytes:
    return sign_transaction(
        ALICE.private_key,
        chain_id=901,
        nonce=0,
        to=None,
        data=deployment_code(),
        gas_limit=DEPLOY_GAS,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=10**6,
    )


def token_transfer(nonce: int, amount: int) -> bytes:
    return sign_transaction(
        ALICE.private_key,
        chain_id=901,
        nonce=nonce,
        to=TOKEN,
        data=transfer_calldata(TEST_ACCOUNTS[9].address, amount),
        gas_limit=90_000,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=10**6,
    )
