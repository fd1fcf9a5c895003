"""Approves and swaps, trusting that `pending` shows whatever has a receipt. It fails under `stale-state`."""

from common import EXCHANGE_CODE, WETH, account, calldata, pending_nonce, send_and_wait, w3

AMOUNT = 10**15

nonce = pending_nonce()
exchange = send_and_wait(nonce, data=EXCHANGE_CODE, value=AMOUNT)["contractAddress"]
send_and_wait(nonce + 1, to=WETH, value=AMOUNT)
send_and_wait(nonce + 2, to=WETH, data=calldata("approve(address,uint256)", exchange, AMOUNT))

swap = {"to": exchange, "data": calldata("swap(uint256)", AMOUNT)}
gas = w3.eth.estimate_gas({**swap, "from": account.address}, "pending")
assert send_and_wait(nonce + 3, **swap, gas=gas)["status"] == 1, "the swap failed"
print("swapped")
