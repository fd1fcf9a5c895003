"""Indexes WETH deposits by block hash, so that a node which lacks the block answers with an error, not with nothing."""

import time

from common import POLL_S, WETH, pending_nonce, send_and_wait, w3
from web3.exceptions import BlockNotFound, Web3RPCError

indexed_up_to = w3.eth.block_number
nonce = pending_nonce()
deposits = [send_and_wait(nonce + offset, to=WETH, value=1) for offset in range(3)]

found = set()
while indexed_up_to < deposits[-1]["blockNumber"]:
    try:
        block = w3.eth.get_block(indexed_up_to + 1)
        logs = w3.eth.get_logs({"address": WETH, "blockHash": block["hash"].to_0x_hex()})
    except BlockNotFound, Web3RPCError:
        time.sleep(POLL_S)
        continue
    found |= {log["transactionHash"] for log in logs}
    indexed_up_to += 1

missing = [each for each in deposits if each["transactionHash"] not in found]
assert not missing, f"{len(missing)} of {len(deposits)} deposits were never indexed"
print("indexed every deposit")
