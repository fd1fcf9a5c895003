"""Indexes WETH deposits by block range, trusting that an empty answer means no logs. It fails under `lagging-node`."""

import time

from common import POLL_S, WETH, pending_nonce, send_and_wait, w3

indexed_up_to = w3.eth.block_number
nonce = pending_nonce()
deposits = [send_and_wait(nonce + offset, to=WETH, value=1) for offset in range(3)]

found = set()
while indexed_up_to < deposits[-1]["blockNumber"]:
    time.sleep(POLL_S)
    if (head := w3.eth.block_number) > indexed_up_to:
        logs = w3.eth.get_logs({"address": WETH, "fromBlock": indexed_up_to + 1, "toBlock": head})
        found |= {log["transactionHash"] for log in logs}
        indexed_up_to = head

missing = [each for each in deposits if each["transactionHash"] not in found]
assert not missing, f"{len(missing)} of {len(deposits)} deposits were never indexed"
print("indexed every deposit")
