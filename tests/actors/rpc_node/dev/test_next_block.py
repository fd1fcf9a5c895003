"""Calls, estimates, `pending` and sends agree on the next block, and the test methods give anvil's results."""

import asyncio

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.block.genesis_files import read_alloc
from flashblocks.execution.evm.assembler import assemble
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.mining import BOTH_BLOCK_TIMES, KEYLESS, idle_until_next_block, mined_time, send_raw
from tests.actors.rpc_node.dev.simulated_chain import RECIPIENT, SENDER, run_on_dev_chain, signed

DAY_S = 86_400
ONCE_PER_BLOCK = "5f544314600f57435f5560014355005b00"  # if (last != number) { last = number; seen[number] = 1; }
ENVIRONMENT = assemble(
    "number push0 mstore timestamp 32 mstore basefee 64 mstore 2 number sub blockhash 96 mstore 128 push0 return"
)


def creation(code):
    return f"0x61{len(code) // 2:04x}80600a5f395ff3{code}"


async def receipt_of(chain, sending):
    return await chain.call("eth_getTransactionReceipt", await sending)


async def deploy(chain, code):
    return (await receipt_of(chain, send_raw(chain.call, to=None, value="0x0", data=creation(code))))["contractAddress"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rewindable", "subsecond"),
    [(True, False), *(pytest.param(*each, marks=pytest.mark.extended) for each in [(False, False), (False, True)])],
)
def test_estimate_covers_work_that_a_contract_does_once_per_block(rewindable, subsecond):
    async def scenario(chain):
        message = {"to": await deploy(chain, ONCE_PER_BLOCK), "value": "0x0"}
        for _ in range(3):
            gas = await chain.call("eth_estimateGas", message)
            await chain.block()  # as ethers does; this waits for the seal
            assert (await receipt_of(chain, send_raw(chain.call, gas=gas, **message)))["status"] == "0x1"
        for _ in range(3 * rewindable):
            assert (await receipt_of(chain, chain.transfer(**message)))["status"] == "0x1"

    run_on_dev_chain(scenario, rewindable=rewindable, subsecond=subsecond)


@pytest.mark.extended
@pytest.mark.parametrize("idle_s", [0, 0.3], ids=["no open block", "open block"])
def test_pending_block_and_calls_have_the_number_time_and_fee_of_the_next_send(idle_s):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        for method in ("", "evm_setNextBlockTimestamp", "evm_increaseTime"):
            wanted = await mined_time(chain) + DAY_S
            await asyncio.sleep(idle_s)
            if method:
                await chain.call(method, DAY_S if method == "evm_increaseTime" else wanted)
            pending = await chain.block("pending")
            message = {"from": SENDER, "data": data(ENVIRONMENT), "gasPrice": hex(10**10)}
            output = bytes.fromhex((await chain.call("eth_call", message, "pending"))[2:])
            block = await chain.block_of(await chain.transfer())
            expected = [block["number"], block["timestamp"], int(block["baseFeePerGas"], 16)]
            assert [pending["number"], pending["timestamp"], int(pending["baseFeePerGas"], 16)] == expected
            assert [int.from_bytes(output[at : at + 32]) for at in (0, 32, 64)] == expected
            assert data(output[96:]) == (await chain.block(block["number"] - 2))["hash"]
            assert not method or block["timestamp"] == wanted

    run_on_dev_chain(scenario)


@pytest.mark.release
@BOTH_BLOCK_TIMES
def test_impersonated_send_has_the_requested_time_whenever_the_next_block_opens(subsecond):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("anvil_impersonateAccount", KEYLESS)
        for delay_ms in range(170, 200) if subsecond else range(80, 110):
            wanted = await mined_time(chain) + DAY_S
            await chain.call("evm_setNextBlockTimestamp", wanted)
            await asyncio.sleep(delay_ms / 1000)
            sent = await chain.transfer(**{"from": KEYLESS, "value": "0x0"})
            assert (await chain.block_of(sent))["timestamp"] == wanted, delay_ms

    run_on_dev_chain(scenario, subsecond=subsecond)


@pytest.mark.extended
@pytest.mark.parametrize("step_s", [1, 2])
@pytest.mark.parametrize("method", ["evm_setNextBlockTimestamp", "evm_setTime"])
def test_impersonated_send_can_have_the_time_of_the_open_block(method, step_s):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("anvil_impersonateAccount", KEYLESS)
        for idle_s in (0, 0.095, 0.1, 0.3, None):  # the leader opens a block 0.1 s after a mined one
            await (idle_until_next_block(chain) if idle_s is None else mined_time(chain))
            wanted = (await chain.block())["timestamp"] + step_s
            await asyncio.sleep(idle_s or 0)
            await chain.call(method, wanted)
            sent = await chain.transfer(**{"from": KEYLESS, "value": "0x0"})
            assert (await chain.block_of(sent))["timestamp"] == wanted, idle_s
        await asyncio.sleep(3)
        assert await chain.number("eth_getTransactionCount", KEYLESS, "pending") == 5
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("kill_after_s", [0.002, 0.006, 0.012])
def test_impersonated_send_at_the_next_second_runs_once_across_a_failover(kill_after_s):
    async def scenario(chain):
        await asyncio.sleep(1)
        await chain.call("anvil_impersonateAccount", KEYLESS)
        wanted = await mined_time(chain) + 1
        await asyncio.sleep(0.3)
        await chain.call("evm_setNextBlockTimestamp", wanted)
        chain.kill_leader(kill_after_s)
        sent = await chain.transfer(**{"from": KEYLESS, "value": "0x0"})
        assert (await chain.block_of(sent))["timestamp"] == wanted
        await asyncio.sleep(5)
        assert await chain.number("eth_getTransactionCount", KEYLESS, "pending") == 1

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
def test_impersonated_send_that_is_refused_at_the_next_second_never_runs():
    async def scenario(chain):
        await asyncio.sleep(1)
        await chain.call("anvil_impersonateAccount", KEYLESS)
        message = {"from": KEYLESS, "value": "0x0"}
        snapshot = await chain.call("evm_snapshot")
        await chain.call("evm_setNextBlockTimestamp", await mined_time(chain) + 1)
        with pytest.raises(RpcRejected, match="gas limit 1000000000 is out of range"):
            await chain.transfer(**message, gas=hex(10**9))
        await chain.call("evm_setNextBlockTimestamp", await mined_time(chain) + 1)
        preconfirmed = await chain.nodes[1].call("eth_sendRawTransactionSync", signed(-1, 0))
        with pytest.raises(RpcRejected, match="too late"):
            await chain.transfer(**message)
        assert (await chain.call("eth_getTransactionReceipt", preconfirmed["transactionHash"]))["status"] == "0x1"
        await chain.call("evm_revert", snapshot)
        await chain.call("anvil_mine", 2)
        assert await chain.number("eth_getTransactionCount", KEYLESS, "pending") == 0

    run_on_dev_chain(scenario)


def test_impersonated_send_that_cannot_run_is_rejected_and_keeps_the_requested_time():
    async def scenario(chain):
        await chain.call("anvil_impersonateAccount", KEYLESS)
        await send_raw(chain.call, to=KEYLESS, value="0x5")
        assert await chain.transfer(**{"from": KEYLESS, "value": "0x4", "gas": hex(21_000)})
        wanted = (await chain.block())["timestamp"] + DAY_S
        await chain.call("evm_setNextBlockTimestamp", wanted)
        authorization = {
            "chainId": "0x0",
            "address": RECIPIENT,
            "nonce": "0x0",
            "yParity": "0x0",
            "r": "0x1",
            "s": "0x1",
        }
        for reason, fields in {
            "insufficient funds": {"value": "0x2"},
            "intrinsic gas too low": {"gas": hex(20_999)},
            "cannot send an authorizationList": {"authorizationList": [authorization]},
        }.items():
            with pytest.raises(RpcRejected, match=reason):
                await chain.transfer(**{"from": KEYLESS, "gas": hex(90_000), **fields})
        assert (await chain.block_of(await chain.transfer(**{"from": KEYLESS})))["timestamp"] == wanted
        assert await chain.received() == 5

    run_on_dev_chain(scenario)


def test_dump_metadata_and_time_increase_include_a_preconfirmed_transaction():
    async def scenario(chain):
        contract = await deploy(chain, "602a")
        assert int(contract, 16) in [int(each, 16) for each in read_alloc(await chain.call("anvil_dumpState"))]
        number = int((await receipt_of(chain, send_raw(chain.call)))["blockNumber"], 16)
        assert (await chain.call("anvil_metadata"))["latestBlockNumber"] == number
        number = int((await receipt_of(chain, send_raw(chain.call)))["blockNumber"], 16)
        await chain.call("evm_increaseTime", 100)
        assert await mined_time(chain) == (await chain.block(number))["timestamp"] + 100

    run_on_dev_chain(scenario)


def test_time_and_snapshot_methods_give_the_results_of_anvil():
    async def scenario(chain):
        start = await mined_time(chain)
        await chain.call("evm_setNextBlockTimestamp", start + 1000)
        await chain.call("evm_increaseTime", 100)
        assert await mined_time(chain) == start + 1000
        assert await chain.call("evm_setTime", (start + 2000) * 1000) == 1000
        await chain.call("evm_increaseTime", 100)
        assert await mined_time(chain) == start + 2100
        head = await chain.block()
        assert await chain.call("evm_snapshot") == "0x1"
        await chain.call("evm_mine", {"timestamp": start + 3000, "blocks": 3})
        assert (await chain.block(head["number"] + 1))["timestamp"] == start + 3000

        metadata = await chain.call("anvil_metadata")
        assert metadata["snapshots"] == {"0x1": [head["number"], head["hash"]]}
        assert await chain.call("evm_revert", "1")
        assert (await chain.call("anvil_metadata"))["instanceId"] == metadata["instanceId"]
        await chain.call("anvil_reset")
        assert (await chain.call("anvil_metadata"))["instanceId"] != metadata["instanceId"]

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize(("shift", "bits"), [(0, 255), (160, 96), (8, 48)])
def test_dealing_a_token_keeps_the_other_fields_of_its_slot(shift, bits):
    async def scenario(chain):
        mask = (1 << bits) - 1
        others = (2**256 - 1) & ~(mask << shift)
        getter = assemble(f"push0 sload {shift} shr {mask} and push0 mstore 32 push0 return")
        await chain.call("anvil_setCode", RECIPIENT, data(getter))
        await chain.call("anvil_setStorageAt", RECIPIENT, "0x0", data((others | 7 << shift).to_bytes(32)))
        for amount in (1000, mask, 0):
            await chain.call("anvil_dealERC20", KEYLESS, RECIPIENT, hex(amount))
            assert await chain.number("eth_getStorageAt", RECIPIENT, "0x0", "latest") == others | amount << shift
        with pytest.raises(RpcRejected, match="no slot found"):
            await chain.call("anvil_dealERC20", KEYLESS, RECIPIENT, hex(mask + 1))

    run_on_dev_chain(scenario)
