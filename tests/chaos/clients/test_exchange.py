"""The load generator's exchange, on an open block."""

import shutil

import pytest

from flashblocks.chaos.clients import exchange
from flashblocks.chaos.clients.senders import Sender
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import address_of
from flashblocks.wire.hexadecimal import data
from tests.execution import vyper_contracts
from tests.execution.conftest import Chain


def sender(chain, key):
    return Sender(chain.spec.chain_id, data(address_of(key)), key.hex())


async def test_funded_traders_swap_through_two_pools():
    chain = Chain.new(gas_limit=10**9)
    block = chain.open()

    async def confirm(transactions):
        receipts = [block.append(raw) for raw in transactions]
        assert all(receipt.status for receipt in receipts)
        return [{"contractAddress": data(receipt.contract_address or b"")} for receipt in receipts]

    owner = sender(chain, TEST_ACCOUNTS[0].private_key)
    deployed = await exchange.deploy_exchange(owner, confirm)
    assert owner.nonce == exchange.DEPLOY_TRANSACTIONS, "a remote load states its cost from this number"
    traders = [sender(chain, number.to_bytes(32)) for number in range(1, exchange.FUNDED_PER_TRANSACTION + 2)]
    await exchange.prepare_traders(deployed, owner, traders, 10**16, confirm)
    for trader in (traders[0], traders[-1], traders[0]):
        receipt = block.append(deployed.sign_swap(trader)[0])
        assert receipt.status == 1 and 120_000 < receipt.gas_used < 200_000
        transfers = [log for log in receipt.logs if log.address in deployed.tokens]
        assert [log.address for log in transfers] == deployed.tokens
        assert data(transfers[-1].topics[2][12:]) == trader.address


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("gcc") is None, reason="needs gcc")
def test_compiled_contracts_match_their_sources():
    stored = (vyper_contracts.SOURCES / "compiled.json").read_text()
    assert vyper_contracts.compile_all() == stored, "run make contracts"
