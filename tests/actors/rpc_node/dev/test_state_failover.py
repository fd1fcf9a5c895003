"""Every method that changes state or pools takes effect exactly once, whenever the leader's group is killed."""

import asyncio

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.state_edits import StateEdit
from flashblocks.execution.state.journal import EDITOR_ADDRESS
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.accounts import ACCOUNT, ALLOWANCE, BALANCE_OF, OWNER, word
from tests.actors.rpc_node.dev.simulated_chain import SimulatedChain, run_on_dev_chain, signed

pytestmark = pytest.mark.release

WETH = BALANCE_OF["to"]
CALLS = {
    "anvil_setBalance": ((ACCOUNT, "0x7"), ("eth_getBalance", ACCOUNT)),
    "anvil_addBalance": ((ACCOUNT, "0x7"), ("eth_getBalance", ACCOUNT)),
    "anvil_setNonce": ((ACCOUNT, "0x7"), ("eth_getTransactionCount", ACCOUNT)),
    "anvil_setCode": ((ACCOUNT, "0x07"), ("eth_getCode", ACCOUNT)),
    "anvil_setStorageAt": ((ACCOUNT, "0x1", word(7)), ("eth_getStorageAt", ACCOUNT, "0x1")),
    "anvil_dealERC20": ((ACCOUNT, WETH, "0x7"), ("eth_call", BALANCE_OF)),
    "anvil_setERC20Allowance": ((ACCOUNT, OWNER, WETH, "0x7"), ("eth_call", ALLOWANCE)),
    "eth_sendUnsignedTransaction": (({"from": OWNER, "to": ACCOUNT, "value": "0x7"},), ("eth_getBalance", ACCOUNT)),
}
"""By method: its parameters, and a read that then returns 7."""
KILL_DELAYS_S = {"before": -0.01, "early": 0.008, "midway": 0.02, "late": 0.026, "after": 0.5}
"""From the start of the call, which takes about 30 virtual milliseconds."""


async def call_with_failover(chain: SimulatedChain, delay_s: float, method: str, *params: object) -> object:
    """Call the method, and return once the killed group has restarted and caught up."""
    leader = chain.leader
    chain.kill_leader(max(0, delay_s), restart_s=1.0)
    await asyncio.sleep(-delay_s)
    result = await chain.call(method, *params)
    await asyncio.sleep(3)
    assert chain.leader != leader
    return result


async def deposits_from(chain: SimulatedChain, *senders: str) -> int:
    blocks = range(1, (await chain.block())["number"] + 1)
    bodies = [await chain.call("eth_getBlockByNumber", hex(number), True) for number in blocks]
    return sum(tx["from"] in senders for body in bodies for tx in body["transactions"])


@pytest.mark.parametrize("moment", KILL_DELAYS_S)
@pytest.mark.parametrize("method", CALLS)
def test_a_state_change_happens_once(method: str, moment: str) -> None:
    params, read = CALLS[method]

    async def scenario(chain: SimulatedChain) -> None:
        await call_with_failover(chain, KILL_DELAYS_S[moment], method, *params)
        await chain.call("anvil_mine", 2)
        await chain.assert_groups_agree()
        for node in chain.nodes:
            assert int(await node.call(*read, "latest"), 16) == 7
        assert await deposits_from(chain, data(EDITOR_ADDRESS), OWNER) == 1

    run_on_dev_chain(scenario, groups=3, seed=len(method + moment), subsecond=len(method + moment) % 3 == 0)


@pytest.mark.parametrize("delay_ms", range(1, 15, 2))
def test_a_state_change_in_a_single_flashblock_block_happens_once(delay_ms: int) -> None:
    async def scenario(chain: SimulatedChain) -> None:
        await chain.call("evm_mine")
        await call_with_failover(chain, delay_ms / 1000, "anvil_addBalance", ACCOUNT, "0x7")
        await chain.assert_groups_agree()
        assert await chain.call("eth_getBalance", ACCOUNT, "latest") == "0x7"

    run_on_dev_chain(scenario, groups=3, seed=delay_ms)


@pytest.mark.parametrize("moment", KILL_DELAYS_S)
@pytest.mark.parametrize("method", ["dropTransaction", "removePoolTransactions", "dropAllTransactions"])
def test_a_dropped_transaction_stays_dropped(method: str, moment: str) -> None:
    sender = data(TEST_ACCOUNTS[5].address)

    async def scenario(chain: SimulatedChain) -> None:
        queued = await chain.call("eth_sendRawTransaction", signed(5, 1))
        params = {"dropTransaction": [queued], "removePoolTransactions": [sender]}.get(method, [])
        result = await call_with_failover(chain, KILL_DELAYS_S[moment], f"anvil_{method}", *params)
        assert result == (queued if method == "dropTransaction" else None)
        await chain.call("eth_sendRawTransactionSync", signed(5, 0))
        await chain.call("anvil_mine", 2)
        await chain.assert_groups_agree()
        assert await chain.call("eth_getTransactionCount", sender, "pending") == "0x1"

    run_on_dev_chain(scenario, groups=3, seed=len(method + moment))


def test_a_restarted_op_node_cannot_apply_an_edit_again() -> None:
    raw = data(StateEdit(bytes.fromhex(ACCOUNT[2:]), added_balance=(7).to_bytes(32)).to_deposit(bytes(32)))

    async def scenario(chain: SimulatedChain) -> None:
        op_nodes = [chain.cluster.network.slots[f"{group}/op-node"] for group in chain.cluster.groups]
        for _ in range(2):
            for slot in op_nodes:
                slot.component.core.driver.forced.add(bytes.fromhex(raw[2:]))
            await chain.call("anvil_mine", 3)
            await chain.assert_groups_agree()  # an op-node that imports the edit after its restart would remember it
            for slot in op_nodes:
                slot.kill()
                slot.start()
            await chain.call("anvil_mine", 2)
        await chain.assert_groups_agree()
        assert await deposits_from(chain, data(EDITOR_ADDRESS)) == 2
        assert await chain.call("eth_getBalance", ACCOUNT, "latest") == "0x7"

    run_on_dev_chain(scenario)
