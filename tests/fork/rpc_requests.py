"""Transactions and queries that the tests send to a forked chain."""

from typing import Any

from flashblocks.actors.execution.rpc.pre_fork_proxy import ROUTES, ByBlock, ByTransaction
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data
from tests.fork.forked_chain import User
from tests.fork.in_process_cluster import eventually

SIGNER = data(TEST_ACCOUNTS[0].address)
IMPERSONATED = data(b"\x66" * 20)
COUNT_LIST = "5f5f5b54801560115790600101906002565b505f5260205fa060205ff3"  # logs and returns the length
LOGGER_INITCODE = "0x635f5fa0005f526004601cf3"  # deploys PUSH0 PUSH0 LOG0 STOP
REVERTING_CALL = {"data": "0x63123456785f526004601cfd"}
CALL_TRACER = {"tracer": "callTracer"}


async def send(user: User, sender: str, to: str, gas: int = 200_000) -> dict[str, Any]:
    """Send a transaction, signed if the node has the sender's key, and return its receipt."""
    await user.call("anvil_impersonateAccount", sender)
    return await user.receipt(await user.call("eth_sendTransaction", {"from": sender, "to": to, "gas": hex(gas)}))


async def outcome(user: User, method: str, *params: Any) -> Any:
    """Return the result, or the error's code, message and data."""
    try:
        return await user.call(method, *params)
    except RpcRejected as error:
        return error.code, error.message, error.data


async def send_sealed(user: User, **fields: str) -> dict[str, Any]:
    tx_hash = await user.call("eth_sendTransaction", {"from": SIGNER, **fields})
    number = (await user.receipt(tx_hash))["blockNumber"]
    await eventually(lambda: user.call("eth_getBlockByNumber", hex(int(number, 16) + 2), False))
    return await user.receipt(tx_hash)


def requests_naming(contract: str, receipt: dict[str, Any], *, with_numbers: bool) -> list[tuple[Any, ...]]:
    """Return a request for every routed method and every way to name the receipt's block or transaction."""
    number, block_hash = receipt["blockNumber"], receipt["blockHash"]
    call = {"from": SIGNER, "to": contract}
    before = {
        "eth_getStorageAt": [contract, "0x0"],
        "eth_getProof": [contract, ["0x0"]],
        "eth_getStorageValues": [{contract: ["0x0"]}],
        "eth_simulateV1": [{"blockStateCalls": [{"calls": [call]}]}],
        **{name: [call] for name in ("eth_call", "eth_estimateGas", "eth_createAccessList", "debug_traceCall")},
    }
    numbers = [number, {"blockNumber": number}, "earliest"] if with_numbers else []
    requests: list[tuple[Any, ...]] = [("eth_getLogs", {"blockHash": block_hash})]
    for method, route in ROUTES.items():
        after = ["0x0"] if "Index" in method else [CALL_TRACER] if "debug_trace" in method else []
        if isinstance(route, ByTransaction):
            requests.append((method, receipt["transactionHash"], *after))
        elif isinstance(route, ByBlock):
            names = [block_hash] if "Hash" in method else [*numbers, block_hash, {"blockHash": block_hash}]
            leading = before.get(method, [SIGNER] * route.position)
            requests += [(method, *leading, name, *after) for name in (numbers if "Number" in method else names)]
    return requests
