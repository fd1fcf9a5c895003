"""The chain and the fixtures that web3.py's node tests expect; its wheel has the tests, but not their fixtures."""

import json
import os
from collections.abc import AsyncIterator, Iterator

import pytest
from web3 import AsyncWeb3, HTTPProvider, Web3, WebSocketProvider
from web3._utils.contract_sources.contract_data.emitter_contract import EMITTER_CONTRACT_DATA
from web3._utils.contract_sources.contract_data.math_contract import MATH_CONTRACT_DATA
from web3._utils.contract_sources.contract_data.offchain_lookup import OFFCHAIN_LOOKUP_DATA
from web3._utils.contract_sources.contract_data.panic_errors_contract import PANIC_ERRORS_CONTRACT_DATA
from web3._utils.contract_sources.contract_data.revert_contract import REVERT_CONTRACT_DATA
from web3._utils.contract_sources.contract_data.storage_contract import STORAGE_CONTRACT_DATA
from web3._utils.module_testing.utils import RequestMocker

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import flashblocks

CHAIN_ID = int.from_bytes(b"web3py")  # the tests assert it
BLOCK_TIME_S = 60  # the longest, because some tests assume that no block is sealed between two calls
CONTRACTS = {
    "math": MATH_CONTRACT_DATA,
    "emitter": EMITTER_CONTRACT_DATA,
    "revert": REVERT_CONTRACT_DATA,
    "offchain_lookup": OFFCHAIN_LOOKUP_DATA,
    "panic_errors": PANIC_ERRORS_CONTRACT_DATA,
    "storage": STORAGE_CONTRACT_DATA,
}
LOG_DOUBLE_WITH_INDEX = 9  # in the emitter contract's enum of events


@pytest.fixture(scope="module")
def endpoints() -> Iterator[dict]:
    name = f"web3-{os.getpid()}"
    chain = f"--dev --chain-id {CHAIN_ID} --block-time {BLOCK_TIME_S}"
    options = f"--name {name} --detach --json --groups 1 --proxies 1 --no-page {chain}"
    try:
        yield json.loads(flashblocks("up", *options.split(), root=run_root()).stdout)
    finally:
        flashblocks("down", "--name", name, root=run_root(), check=False)


@pytest.fixture(scope="module")
def receipts(endpoints) -> dict:
    """Deploy the contracts, emit a log and send a transfer. Return the receipts by name."""
    w3 = Web3(HTTPProvider(endpoints["rpc"]["http"]))
    account = endpoints["accounts"][0]["address"]
    sent = {name: w3.eth.contract(**data).constructor().transact({"from": account}) for name, data in CONTRACTS.items()}
    address = w3.eth.get_transaction_receipt(sent["emitter"])["contractAddress"]
    emitter = w3.eth.contract(address, **EMITTER_CONTRACT_DATA)
    sent["log"] = emitter.functions.logDouble(LOG_DOUBLE_WITH_INDEX, 12345, 54321).transact({"from": account})
    sent["transfer"] = w3.eth.send_transaction({"from": account, "to": account, "value": 1, "gas": 21_000})
    return {name: w3.eth.get_transaction_receipt(tx_hash) for name, tx_hash in sent.items()}


@pytest.fixture
def w3(endpoints, receipts) -> Iterator[Web3]:
    """Yield a client, and revert the chain afterwards: the tests leave transactions behind that block later ones."""
    provider = HTTPProvider(endpoints["rpc"]["http"])
    snapshot = provider.make_request("evm_snapshot", [])["result"]
    yield Web3(provider)
    assert provider.make_request("evm_revert", [snapshot])["result"]


@pytest.fixture
async def async_w3(endpoints, w3) -> AsyncIterator[AsyncWeb3]:
    async with AsyncWeb3(WebSocketProvider(endpoints["rpc"]["ws"], websocket_kwargs={"proxy": None})) as client:
        yield client


def define(name: str, function) -> None:
    globals()[name] = pytest.fixture(function, name=name)


def define_contract(name: str) -> None:
    def fields(receipts):
        return {"address": receipts[name]["contractAddress"], **CONTRACTS[name]}

    define(f"{name}_contract", lambda w3, receipts: w3.eth.contract(**fields(receipts)))
    define(f"async_{name}_contract", lambda async_w3, receipts: async_w3.eth.contract(**fields(receipts)))
    for prefix in ("", "async_"):
        define(f"{prefix}{name}_contract_address", lambda receipts: receipts[name]["contractAddress"])


for contract in CONTRACTS:
    define_contract(contract)
for prefix in ("", "async_"):
    define(f"{prefix}keyfile_account_address", lambda endpoints: endpoints["accounts"][0]["address"])
    define(f"{prefix}keyfile_account_address_dual_type", lambda keyfile_account_address: keyfile_account_address)
    define(f"{prefix}empty_block", lambda w3: w3.eth.get_block(0))  # every later block has the system deposit
    define(f"{prefix}block_with_txn", lambda w3, receipts: w3.eth.get_block(receipts["transfer"]["blockHash"]))
    define(f"{prefix}block_with_txn_with_log", lambda w3, receipts: w3.eth.get_block(receipts["log"]["blockHash"]))
    define(f"{prefix}skip_if_testrpc", lambda: lambda client: None)
define("keyfile_account_pkey", lambda endpoints: endpoints["accounts"][0]["private_key"])
define("math_contract_deploy_txn_hash", lambda receipts: receipts["math"]["transactionHash"].to_0x_hex())
define("mined_txn_hash", lambda receipts: receipts["transfer"]["transactionHash"].to_0x_hex())
define("txn_hash_with_log", lambda receipts: receipts["log"]["transactionHash"].to_0x_hex())
define("request_mocker", lambda: RequestMocker)
