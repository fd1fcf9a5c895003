"""Pays someone, and signs again after an error, trusting that the payment was not made. Fails under `lost-response`."""

from common import pending_nonce, send_and_wait, w3
from requests import RequestException
from web3.exceptions import Web3RPCError

AMOUNT = 10**15
payee = w3.eth.account.create().address

for _ in range(3):
    try:
        send_and_wait(pending_nonce(), to=payee, value=AMOUNT)
        break
    except (RequestException, Web3RPCError) as error:
        print(f"trying again after: {error}")

payments = w3.eth.get_balance(payee, "pending") // AMOUNT
assert payments == 1, f"paid {payments} times"
print("paid once")
