"""Test that every response matches its schema in the Ethereum JSON-RPC specification (openrpc.json)."""

import itertools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest
from jsonschema import Draft202012Validator

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.chaos.clients import erc20
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.support.transactions import balance_of_calldata
from tests.support.waiting import until

ALICE, BOB = (data(account.address) for account in TEST_ACCOUNTS[:2])
OP_RECEIPT = (
    "l1GasPrice l1GasUsed l1Fee l1BaseFeeScalar l1BlobBaseFee l1BlobBaseFeeScalar operatorFeeScalar "
    "operatorFeeConstant daFootprintGasScalar depositNonce depositReceiptVersion"
)
PARAMETERLESS_METHODS = (
    "accounts baseFee blobBaseFee blockNumber capabilities chainId coinbase config gasPrice maxPriorityFeePerGas "
    "newBlockFilter newPendingTransactionFilter syncing"
)
NOT_ON_OP = {"eth_getBlockAccessList", "debug_getRawBlockAccessList"}  # from a hard fork that OP chains do not have


def specification() -> dict[str, Any]:
    """Load the published specification, and add the OP Stack's receipt fields and deposit transactions."""
    document = orjson.loads(Path(__file__).with_name("openrpc.json").read_bytes())
    schemas = document["components"]["schemas"]
    schemas["ReceiptInfo"]["properties"] |= {name: schemas["uint"] for name in OP_RECEIPT.split()}
    deposit = {"type": "object", "required": ["sourceHash", "nonce", "gas"], "properties": {"type": {"const": "0x7e"}}}
    schemas["TransactionSigned"]["oneOf"].append(deposit)
    return document  # type: ignore[no-any-return]


SPECIFICATION = specification()


def assert_matches_schema(method: str, response: Any, schema: Any = None) -> None:
    wanted = SPECIFICATION["results"][method] if schema is None else schema
    validator = Draft202012Validator({**wanted, "components": SPECIFICATION["components"]})
    errors = [f"{error.json_path}: {error.message[:300]}" for error in validator.iter_errors(response)]
    assert not errors, (method, response, errors)


class SampleChain:
    """Block 1 has a deposit, a token deployment and a transfer; one more transfer is preconfirmed, one queued."""

    def __init__(self, sequencer: SingleSequencer, wallet: RpcClient) -> None:
        self.sequencer = sequencer
        self.wallet = wallet
        self.nonce = 0

    def signed(self, **fields: Any) -> bytes:
        self.nonce += 1
        return sign_transaction(
            TEST_ACCOUNTS[0].private_key, chain_id=901, nonce=self.nonce - 1, max_fee_per_gas=10**10, **fields
        )

    async def build(self) -> None:
        self.sequencer.start_block()
        self.sequencer.publish_flashblock(self.signed(data=erc20.deployment_code(), gas_limit=erc20.DEPLOY_GAS))
        await until(lambda: self.sequencer.el.client.live.chain.head.number == 0, "genesis")
        token = bytes.fromhex("5fbdb2315678afecb367f032d93f642f64180aa3")
        move = {
            "to": token,
            "data": erc20.transfer_calldata(TEST_ACCOUNTS[1].address, 5),
            "gas_limit": erc20.TRANSFER_GAS,
        }
        self.sequencer.publish_flashblock(self.signed(**move))
        await self.sequencer.seal()
        self.sequencer.start_block()
        self.sequencer.publish_flashblock(self.signed(**move))
        self.token = data(token)
        await self.wait_for_nonce(3)
        self.queued_hash = await self.wallet.call("eth_sendRawTransaction", data(self.signed(to=token)))

    async def wait_for_nonce(self, nonce: int) -> None:
        while int(await self.wallet.call("eth_getTransactionCount", ALICE, "pending"), 16) < nonce:
            pass


@pytest.fixture
async def sample_chain(tmp_path: Path) -> AsyncIterator[SampleChain]:
    sequencer = SingleSequencer(tmp_path)
    await sequencer.start()
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as node:
        wallet = RpcClient(node.server.url, timeout_s=10)
        chain = SampleChain(sequencer, wallet)
        await chain.build()
        yield chain
        await wallet.close()
    await sequencer.close()


def sample_requests(token: str, hashes: list[str]) -> Iterator[tuple[str, list[Any]]]:
    """Yield (method, params) requests that cover each method, at sealed blocks and at the open block."""
    call = {"to": token, "data": data(balance_of_calldata(TEST_ACCOUNTS[0].address))}
    unsigned = {"from": ALICE, "to": BOB}
    for name in [
        "accounts",
        "baseFee",
        "blobBaseFee",
        "blockNumber",
        "capabilities",
        "chainId",
        "coinbase",
        "config",
        "gasPrice",
        "maxPriorityFeePerGas",
        "newBlockFilter",
        "newPendingTransactionFilter",
        "syncing",
    ]:
        yield f"eth_{name}", []
    yield "net_version", []
    yield "debug_getBadBlocks", []
    yield "txpool_status", []
    yield "txpool_content", []
    yield "txpool_contentFrom", [ALICE]
    yield "eth_sign", [ALICE, "0x1234"]
    for request in (unsigned, {**unsigned, "gasPrice": "0x3b9aca00"}):
        yield "eth_fillTransaction", [request]
        yield "eth_signTransaction", [request]
    for tx_hash in hashes:
        for method in ("eth_getTransactionByHash", "eth_getTransactionReceipt"):
            yield method, [tx_hash]
        yield "debug_getRawTransaction", [tx_hash]
        yield "debug_traceTransaction", [tx_hash]
    for tag in ("0x0", "0x1", "latest", "pending", "0x2", "0x99"):
        yield "eth_getBlockByNumber", [tag, False]
        yield "eth_getBlockByNumber", [tag, True]
        yield "eth_getBlockReceipts", [tag]
        yield "eth_getBlockTransactionCountByNumber", [tag]
        yield "eth_getTransactionByBlockNumberAndIndex", [tag, "0x0"]
    for tag in ("latest", "pending"):
        for name in ("Balance", "Code", "TransactionCount"):
            yield f"eth_get{name}", [token, tag]
        yield "eth_getStorageAt", [token, "0x0", tag]
        yield "eth_getStorageValues", [{token: ["0x0", "0x1"]}, tag]
        yield "eth_getProof", [token, ["0x0", "0x" + "11" * 32], tag]
        yield "eth_call", [call, tag]
        yield "eth_estimateGas", [call, tag]
        yield "eth_createAccessList", [call, tag]
        yield "eth_feeHistory", ["0x2", tag, [10, 90]]
        yield "eth_getLogs", [{"fromBlock": "0x0", "toBlock": tag}]
        for full in (False, True):
            simulated = {"blockStateCalls": [{"calls": [call, {"to": token}]}], "returnFullTransactions": full}
            yield "eth_simulateV1", [simulated, tag]
        for raw in ("Block", "Header", "Receipts"):
            yield f"debug_getRaw{raw}", [tag]
        yield "debug_traceBlockByNumber", [tag]


@pytest.mark.extended
async def test_every_response_matches_schema(sample_chain: SampleChain) -> None:
    names = itertools.count()

    async def call_as_new_client(method: str, *params: Any) -> Any:
        """Call from a new address each time, because a client with a receipt from the open block waits for the seal."""
        return await sample_chain.wallet.call(
            method, *params, headers={"X-Forwarded-For": f"10.0.1.{next(names) % 256}"}
        )

    sealed, pending = [await call_as_new_client("eth_getBlockByNumber", tag, False) for tag in ("latest", "pending")]
    covered = set()
    for method, params in sample_requests(sample_chain.token, [*sealed["transactions"], *pending["transactions"]]):
        assert_matches_schema(method, await call_as_new_client(method, *params))
        covered.add(method)
    for method in ("eth_getBlockByHash", "debug_traceBlockByHash", "eth_getBlockTransactionCountByHash"):
        assert_matches_schema(
            method,
            await call_as_new_client(method, sealed["hash"], *([True] if method == "eth_getBlockByHash" else [])),
        )
        covered.add(method)
    indexed = "eth_getTransactionByBlockHashAndIndex"
    assert_matches_schema(indexed, await call_as_new_client(indexed, sealed["hash"], "0x1"))
    # For a queued transaction, the specification has a schema only under the txpool methods.
    waiting = {"$ref": "#/components/schemas/PendingTransactionInfo"}
    assert_matches_schema(
        "eth_getTransactionByHash",
        await call_as_new_client("eth_getTransactionByHash", sample_chain.queued_hash),
        waiting,
    )
    logs = await call_as_new_client("eth_newFilter", {"fromBlock": "0x0"})
    assert_matches_schema("eth_newFilter", logs)
    assert_matches_schema("eth_getFilterLogs", await call_as_new_client("eth_getFilterLogs", logs))
    assert_matches_schema("eth_uninstallFilter", await call_as_new_client("eth_uninstallFilter", logs))
    sent = await call_as_new_client("eth_sendTransaction", {"from": BOB, "to": ALICE})
    assert_matches_schema("eth_sendTransaction", sent)
    covered |= {indexed, "eth_newFilter", "eth_getFilterLogs", "eth_uninstallFilter"}
    covered |= {"eth_sendTransaction", "eth_sendRawTransaction"}
    assert set(SPECIFICATION["results"]) - covered == {"eth_getFilterChanges", *NOT_ON_OP}
    for method in NOT_ON_OP:
        with pytest.raises(RpcRejected) as rejected:
            await call_as_new_client(method, "latest")
        assert rejected.value.code == -32601
