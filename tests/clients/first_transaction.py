"""A new user's first steps, using only web3.py: send transactions, get preconfirmations, check the sealed block.

    python tests/clients/first_transaction.py http://127.0.0.1:8545

Prints one JSON object. The exit status is 0 only if every check passed.
"""

import json
import statistics
import sys
import time
from typing import Any

from web3 import Web3
from web3.types import TxReceipt

TRANSFERS = 20
POLL_S = 0.02
RECEIPT_S_MAX = 20.0
SEALED_S_MAX = 20.0
MNEMONIC_KEY = "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"  # anvil's first account

# A 247-byte token written in EVM assembly: transfer, balanceOf, totalSupply, decimals. The deployer owns the supply.
TOKEN = (
    "0x6c0c9f2c9cd04674edea40000000335f5260405f20556100d46100235f396100d45ff35f3560e01c8063a9059cbb1461003557806370a0"
    "82311461009b57806318160ddd146100b1578063313ce567146100c5575b5f5ffd5b50602435335f5260405f208054828110610031578290"
    "03905560043560601b60601c5f5260405f208054820190555f5260043560601b60601c337fddf252ad1be2c89b69c2b068fc378daa952ba7"
    "f163c4a11628f55a4df523b3ef60205fa360016100cd565b5060043560601b60601c5f5260405f20546100cd565b506c0c9f2c9cd04674ed"
    "ea400000006100cd565b5060126100cd565b5f5260205ff3"
)
TOKEN_ABI: list[dict[str, Any]] = [
    {
        "type": "function",
        "name": "transfer",
        "stateMutability": "nonpayable",
        "inputs": [{"name": "to", "type": "address"}, {"name": "amount", "type": "uint256"}],
        "outputs": [{"name": "", "type": "bool"}],
    },
    {
        "type": "function",
        "name": "balanceOf",
        "stateMutability": "view",
        "inputs": [{"name": "owner", "type": "address"}],
        "outputs": [{"name": "", "type": "uint256"}],
    },
    {
        "type": "event",
        "name": "Transfer",
        "anonymous": False,
        "inputs": [
            {"name": "from", "type": "address", "indexed": True},
            {"name": "to", "type": "address", "indexed": True},
            {"name": "amount", "type": "uint256", "indexed": False},
        ],
    },
]


class WalletSession:
    """One account that sends transactions through one RPC endpoint."""

    def __init__(self, url: str, key: str = MNEMONIC_KEY) -> None:
        self.web3 = Web3(Web3.HTTPProvider(url))
        self.account = self.web3.eth.account.from_key(key)
        self.sent: list[tuple[str, int, int]] = []  # hash, preconfirmed block number, index

    def send(self, transaction: dict[str, Any]) -> tuple[TxReceipt, float]:
        """Fill in, sign and send a transaction. Return its receipt and the seconds from sending to the receipt."""
        eth = self.web3.eth
        nonce = eth.get_transaction_count(self.account.address, "pending")
        filled = {
            "from": self.account.address,
            "chainId": eth.chain_id,
            "nonce": nonce,
            "type": 2,
            "maxPriorityFeePerGas": eth.max_priority_fee,
            "maxFeePerGas": 2 * eth.gas_price,
            **transaction,
        }
        filled.setdefault("gas", eth.estimate_gas(filled))
        signed = self.account.sign_transaction(filled)
        started_at = time.perf_counter()
        tx_hash = eth.send_raw_transaction(signed.raw_transaction)
        receipt = eth.wait_for_transaction_receipt(tx_hash, timeout=RECEIPT_S_MAX, poll_latency=POLL_S)
        duration_s = time.perf_counter() - started_at
        assert receipt["status"] == 1, receipt
        assert eth.get_transaction_count(self.account.address, "pending") == nonce + 1, (
            "the pending nonce is updated immediately"
        )
        self.sent.append((tx_hash.to_0x_hex(), receipt["blockNumber"], receipt["transactionIndex"]))
        return receipt, duration_s

    def send_transfers(self, count: int) -> list[float]:
        """Send `count` transfers to a new account, checking its pending balance each time. Return their latencies."""
        to = self.web3.eth.account.create().address
        seconds = []
        for turn in range(1, count + 1):
            _, duration_s = self.send({"to": to, "value": 10**15})
            assert self.web3.eth.get_balance(to, "pending") == turn * 10**15, (
                "the pending balance is updated immediately"
            )
            seconds.append(duration_s)
        return seconds

    def deploy_and_use_token(self) -> tuple[str, float]:
        """Deploy a token, transfer some and read it at `pending`. Return its address and the deployment's seconds."""
        receipt, duration_s = self.send({"data": TOKEN})
        address = receipt["contractAddress"]
        assert address is not None
        assert len(self.web3.eth.get_code(address, "pending")) > 200
        contract = self.web3.eth.contract(address=address, abi=TOKEN_ABI)
        to = self.web3.eth.account.create().address
        call = contract.functions.transfer(to, 123)
        receipt, _ = self.send({"to": address, "data": call._encode_transaction_data()})
        (event,) = contract.events.Transfer().process_receipt(receipt)
        assert (event["args"]["to"], event["args"]["amount"]) == (to, 123)
        assert contract.functions.balanceOf(to).call(block_identifier="pending") == 123
        return address, duration_s

    def check_sealed(self) -> int:
        """Assert that each transaction is sealed at its preconfirmed block and index. Return the number of blocks."""
        numbers = sorted({number for _, number, _ in self.sent})
        deadline = time.monotonic() + SEALED_S_MAX
        while self.web3.eth.block_number < numbers[-1]:
            assert time.monotonic() < deadline, f"block {numbers[-1]} is not sealed"
            time.sleep(POLL_S)
        for number in numbers:
            block = self.web3.eth.get_block(number)
            hashes = [tx_hash.to_0x_hex() for tx_hash in block["transactions"]]
            for tx_hash, preconfirmed_number, index in self.sent:
                if preconfirmed_number == number:
                    assert hashes[index] == tx_hash, f"{tx_hash} was preconfirmed as {number}/{index}"
                    receipt = self.web3.eth.get_transaction_receipt(tx_hash)
                    assert (receipt["blockHash"], receipt["transactionIndex"]) == (block["hash"], index)
        return len(numbers)


def first_transactions(url: str, count: int = TRANSFERS, key: str = MNEMONIC_KEY) -> dict[str, Any]:
    """Run all steps and return a report. Raise AssertionError at the first failed check."""
    session = WalletSession(url, key)
    assert session.web3.is_connected()
    session.send_transfers(1)  # warm up the connection and the execution
    seconds = session.send_transfers(count)
    token, deployed = session.deploy_and_use_token()
    blocks = session.check_sealed()
    return {
        "chain_id": session.web3.eth.chain_id,
        "transfers": count,
        "send_to_receipt_ms": {
            "median": round(statistics.median(seconds) * 1000, 1),
            "max": round(max(seconds) * 1000, 1),
        },
        "token": token,
        "token_deployed_ms": round(deployed * 1000, 1),
        "sealed_blocks": blocks,
    }


if __name__ == "__main__":
    print(json.dumps(first_transactions(sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:8545")))
