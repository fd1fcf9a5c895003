"""Approves and swaps. It estimates at the approval's block, so a node must either have that block or say so."""

from common import EXCHANGE_CODE, WETH, account, calldata, pending_nonce, send_and_wait, w3, wait_until_sealed

AMOUNT = 10**15

nonce = pending_nonce()
exchange = send_and_wait(nonce, data=EXCHANGE_CODE, value=AMOUNT)["contractAddress"]
send_and_wait(nonce + 1, to=WETH, value=AMOUNT)
approval = send_and_wait(nonce + 2, to=WETH, data=calldata("approve(address,uint256)", exchange, AMOUNT))
approved_in = wait_until_sealed(approval["transactionHash"])["blockNumber"]

swap = {"to": exchange, "data": calldata("swap(uint256)", AMOUNT)}
gas = w3.eth.estimate_gas({**swap, "from": account.address}, approved_in)
assert send_and_wait(nonce + 3, **swap, gas=gas)["status"] == 1, "the swap failed"
print("swapped")
