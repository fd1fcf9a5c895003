"""Pays someone. It signs once, and sends the same bytes until there is a receipt, whatever a send returns."""

import time

from common import POLL_S, find_receipt, pending_nonce, sign, w3, wait_until_sealed
from requests import RequestException
from web3.exceptions import Web3RPCError

AMOUNT = 10**15
payee = w3.eth.account.create().address

payment = sign(pending_nonce(), to=payee, value=AMOUNT)
while find_receipt(payment.hash) is None:
    try:
        w3.eth.send_raw_transaction(payment.raw_transaction)
    except (RequestException, Web3RPCError) as error:
        print(f"the outcome is unknown: {error}")
    time.sleep(POLL_S)

payments = w3.eth.get_balance(payee, wait_until_sealed(payment.hash)["blockNumber"]) // AMOUNT
assert payments == 1, f"paid {payments} times"
print("paid once")
