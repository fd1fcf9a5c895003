"""Swap tokens on a fork of OP Mainnet through Uniswap's deployed contracts, and kill the leader half-way.

flashblocks up --fork https://… --detach
pip install web3 && python examples/fork/swap.py
"""

import argparse
import subprocess
import time

from web3 import Web3

ROUTER = "0x4A7b5Da61326A6379179b40d00F57E5bbDC962c2"  # Uniswap V2 on OP Mainnet
USDC = "0x0b2C639c533813f4Aa9D7837CAf62653d097Ff85"
WETH = "0x4200000000000000000000000000000000000006"
NEVER = 2**64


def function(name: str, inputs: str, output: str = "") -> dict:
    """Return the ABI entry for a function."""
    outputs = [{"name": "", "type": output}] if output else []
    fields = [{"name": f"a{at}", "type": kind} for at, kind in enumerate(inputs.split(",")) if kind]
    payable = "payable" if name == "deposit" else "nonpayable"
    return {"type": "function", "name": name, "inputs": fields, "outputs": outputs, "stateMutability": payable}


TOKEN = [
    function("deposit", ""),
    function("approve", "address,uint256", "bool"),
    function("balanceOf", "address", "uint256"),
]
EXCHANGE = [function("swapExactTokensForTokens", "uint256,uint256,address[],address,uint256", "uint256[]")]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "--rpc", default="http://127.0.0.1:8545", help="JSON-RPC URL of the fork (default: %(default)s)"
    )
    parser.add_argument("--router", default=ROUTER, help="address of the Uniswap V2 router (default: %(default)s)")
    parser.add_argument("--token", default=USDC, help="address of the token to buy (default: %(default)s)")
    parser.add_argument("--swaps", type=int, default=20, help="number of swaps (default: %(default)s)")
    parser.add_argument("--leader-lives", action="store_true", help="do not kill the leader half-way")
    options = parser.parse_args()

    w3 = Web3(Web3.HTTPProvider(options.rpc))
    me = w3.eth.account.create()
    w3.provider.make_request("anvil_setBalance", [me.address, hex(100 * 10**18)])
    weth = w3.eth.contract(WETH, abi=TOKEN)
    token = w3.eth.contract(options.token, abi=TOKEN)
    router = w3.eth.contract(options.router, abi=EXCHANGE)

    def send(call, value: int = 0):
        """Send a contract call, and return its receipt and the seconds that it took to arrive."""
        nonce = w3.eth.get_transaction_count(me.address, "pending")
        fields = {"from": me.address, "nonce": nonce, "value": value, "gas": 500_000}
        signed = me.sign_transaction(call.build_transaction(fields))
        began = time.monotonic()
        receipt = w3.eth.wait_for_transaction_receipt(
            w3.eth.send_raw_transaction(signed.raw_transaction), poll_latency=0.02
        )
        assert receipt["status"] == 1, receipt
        return receipt, time.monotonic() - began

    send(weth.functions.deposit(), 10**18)
    send(weth.functions.approve(options.router, 2**256 - 1))
    receipts = []
    for number in range(options.swaps):
        if number == options.swaps // 2 and not options.leader_lives:
            subprocess.run(["flashblocks", "leader", "kill"], check=True)
        swap = router.functions.swapExactTokensForTokens(10**15, 0, [WETH, options.token], me.address, NEVER)
        receipt, seconds = send(swap)
        receipts.append(receipt)
        print(f"swap {number + 1}: block {receipt['blockNumber']}, preconfirmed after {seconds:.2f} s")
    for receipt in receipts:
        again = w3.eth.get_transaction_receipt(receipt["transactionHash"])
        assert (again["blockNumber"], again["transactionIndex"]) == (
            receipt["blockNumber"],
            receipt["transactionIndex"],
        )
    print(f"every swap kept its preconfirmed position; bought {token.functions.balanceOf(me.address).call()}")


if __name__ == "__main__":
    main()
