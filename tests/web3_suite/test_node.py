"""web3.py's own tests of a node, against a development chain."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from web3 import Web3
from web3._utils import module_testing as suite
from web3._utils.module_testing.persistent_connection_provider import PersistentConnectionProviderTest
from web3._utils.module_testing.web3_module import AsyncWeb3ModuleTest
from web3.exceptions import Web3RPCError, Web3ValueError

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.release,
    pytest.mark.filterwarnings("ignore:coroutine 'AsyncEth.* was never awaited"),  # in the tests of batches
]

MINING_INTERVAL_S = 0.25

EXPECTED_DIFFERENCES = [
    (
        "the system deposit is the first transaction of every block",
        AssertionError,
        """eth_getTransactionByBlockHashAndIndex eth_getTransactionByBlockNumberAndIndex
        eth_get_logs_with_logs eth_get_logs_with_logs_topic_args
        eth_get_transaction_receipt_mined eth_get_transaction_receipt_with_log_entry
        eth_wait_for_transaction_receipt_mined eth_wait_for_transaction_receipt_with_log_entry""",
    ),
    (
        "automine: eth_sendTransaction returns after the block is sealed",
        (Web3ValueError, pytest.fail.Exception),
        """eth_get_transaction_receipt_unmined eth_wait_for_transaction_receipt_unmined
        eth_modify_transaction eth_modify_transaction_legacy
        eth_replace_transaction eth_replace_transaction_legacy eth_replace_transaction_underpriced
        eth_replace_transaction_gas_price_defaulting_minimum
        eth_replace_transaction_gas_price_defaulting_strategy_higher
        eth_replace_transaction_gas_price_defaulting_strategy_lower""",
    ),
    (
        "the pending block's hash is zero instead of null, as on other chains with flashblocks",
        AssertionError,
        "eth_getBlockByHash_pending TestWebSocket.eth_getBlockByNumber_pending",
    ),
    (
        "the test expects web3.py to reject the data, but web3.py leaves that to the node",
        Web3RPCError,
        "TestHttp.invalid_eth_sign_typed_data",
    ),
    (
        "web3.py fails before it sends typed data over a WebSocket",
        ValueError,
        "TestWebSocket.eth_sign_typed_data TestWebSocket.invalid_eth_sign_typed_data",
    ),
    (
        "web3.py cannot normalize ENS names with the locked version of pyunormalize",
        AttributeError,
        """eth_get_balance_with_ens_name eth_get_code_ens_address eth_get_storage_at_ens_name
        eth_get_transaction_count_ens_name eth_sign_ens_names eth_sign_transaction_ens_names solidity_keccak_ens""",
    ),
]
"""Each cause, its exception, and the tests that must fail with it. A name without a class covers all classes."""


@pytest.fixture(autouse=True)
def expected_outcome(request: pytest.FixtureRequest) -> None:
    name = request.node.originalname.removeprefix("test_").removeprefix("async_")
    if "offchain_lookup" in name and "ccip_read_is_disabled" not in name:
        pytest.skip("tests web3.py's requests to a gateway on the internet, not the node")
    for cause, exception, names in EXPECTED_DIFFERENCES:
        if {name, f"{request.cls.__name__}.{name}"} & set(names.split()):
            request.applymarker(pytest.mark.xfail(reason=cause, raises=exception, strict=True))


class ClientVersion:
    def _check_web3_client_version(self, client_version: str) -> None:
        assert "flashblocks" in client_version


class TestHttp(
    ClientVersion,
    suite.Web3ModuleTest,
    suite.NetModuleTest,
    suite.EthModuleTest,
    suite.GoEthereumDebugModuleTest,
    suite.GoEthereumTxPoolModuleTest,
):
    pass


class TestWebSocket(
    ClientVersion,
    AsyncWeb3ModuleTest,
    suite.AsyncNetModuleTest,
    suite.AsyncEthModuleTest,
    suite.GoEthereumAsyncDebugModuleTest,
    suite.GoEthereumAsyncTxPoolModuleTest,
):
    pass


class TestSubscriptions(PersistentConnectionProviderTest):
    @pytest.fixture(autouse=True)
    async def new_blocks(self, w3: Web3) -> AsyncIterator[None]:
        """Mine in the background, because these tests wait for blocks."""
        done = asyncio.Event()

        async def mine() -> None:
            while not done.is_set():
                await asyncio.to_thread(w3.provider.make_request, "evm_mine", [])
                await asyncio.sleep(MINING_INTERVAL_S)

        mining = asyncio.create_task(mine())
        yield
        done.set()
        await mining
