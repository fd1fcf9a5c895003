"""The state methods of a development chain, with results as observed on anvil."""

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm.assembler import assemble
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.dev_chain import DevChain, signed

ACCOUNT = data(b"\x77" * 20)
SENDER = data(TEST_ACCOUNTS[0].address)
WETH = "0x4200000000000000000000000000000000000006"
WORD_MAX = 2**256 - 1
RETURNS_SLOT_ONE = data(assemble("1 sload push0 mstore 32 push0 return"))


def word(value: int | str) -> str:
    return data((int(value, 16) if isinstance(value, str) else value).to_bytes(32))


async def set_account(chain: DevChain) -> None:
    assert await chain.call("hardhat_setStorageAt", ACCOUNT, "0x1", word(7)) is True
    assert await chain.call("hardhat_setCode", ACCOUNT, RETURNS_SLOT_ONE) is None
    assert await chain.number("eth_call", {"to": ACCOUNT}, "latest") == 7
    for wei in (WORD_MAX, 5):
        assert await chain.call("anvil_setBalance", ACCOUNT, hex(wei)) is None
        assert await chain.number("eth_getBalance", ACCOUNT, "latest") == wei
    assert await chain.number("eth_getTransactionCount", ACCOUNT, "latest") == 0


async def reject_bad_input(chain: DevChain) -> None:
    for reason, method, *params in (
        ("256", "anvil_setBalance", ACCOUNT, hex(WORD_MAX + 1)),
        ("256", "anvil_setBalance", ACCOUNT, str(WORD_MAX + 1)),
        ("value", "anvil_setStorageAt", ACCOUNT, "0x1", "0x7"),
        ("2\\^63", "anvil_setNonce", ACCOUNT, hex(2**64 - 1)),
        ("at most", "anvil_setCode", ACCOUNT, "0x" + "00" * 250_001),
        ("every block", "anvil_setCode", data(BASE_TIME_PREDEPLOY), "0x"),
        ("reserved", "anvil_setBalance", "0xf04c" + "00" * 18, "0x1"),
    ):
        with pytest.raises(RpcRejected, match=reason):
            await chain.call(method, *params)


async def set_tokens(chain: DevChain) -> None:
    for amount in (5, 5, 0, WORD_MAX):
        assert await chain.call("anvil_dealERC20", ACCOUNT, WETH, hex(amount)) is None
        assert await chain.number("eth_call", {"to": WETH, "data": "0x70a08231" + word(ACCOUNT)[2:]}) == amount
    assert await chain.call("anvil_setERC20Allowance", ACCOUNT, SENDER, WETH, "0x9") is None
    allowance = "0xdd62ed3e" + word(ACCOUNT)[2:] + word(SENDER)[2:]
    assert await chain.number("eth_call", {"to": WETH, "data": allowance}) == 9
    with pytest.raises(RpcRejected, match="no slot found"):
        await chain.call("anvil_dealERC20", ACCOUNT, SENDER, "0x0")


async def send_after_edits(chain: DevChain) -> None:
    """The ingress and the pools validate against the edited nonce and balance, though they have seen the account."""
    await chain.call("eth_sendRawTransactionSync", signed(0, 0))
    await chain.call("evm_setAccountNonce", SENDER, hex(65_536))
    assert (await chain.call("eth_sendRawTransactionSync", signed(0, 65_536)))["status"] == "0x1"
    with pytest.raises(RpcRejected, match="cannot be lowered"):
        await chain.call("anvil_setNonce", SENDER, "0x1")
    await chain.call("anvil_setBalance", SENDER, "0x0")
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await chain.call("eth_sendRawTransaction", signed(0, 65_537))
    await chain.call("anvil_setBalance", SENDER, hex(WORD_MAX))
    assert (await chain.call("eth_sendRawTransactionSync", signed(0, 65_537)))["status"] == "0x1"


async def revert_edits(chain: DevChain) -> None:
    snapshot = await chain.call("anvil_snapshot")
    await chain.call("anvil_setCode", WETH, "0x" + "ef01" * 125_000)
    assert len(await chain.call("eth_getCode", WETH, "latest")) == 500_002
    assert await chain.call("anvil_revert", snapshot) is True
    await chain.blocks(2)
    assert await chain.number("eth_call", {"to": WETH, "data": "0x313ce567"}) == 18


async def trace_edits(chain: DevChain) -> None:
    await chain.call("anvil_addBalance", ACCOUNT, "0x1")
    await chain.blocks(1)
    for number in range(1, await chain.number("eth_blockNumber") + 1):
        block = await chain.call("eth_getBlockByNumber", hex(number), False)
        for tracer in ({}, {"tracer": "callTracer"}, {"tracer": "prestateTracer"}, {"tracer": "flatCallTracer"}):
            traces = await chain.call("debug_traceBlockByNumber", hex(number), tracer)
            assert [each["txHash"] for each in traces if "result" in each] == block["transactions"]


@pytest.mark.long
@pytest.mark.parametrize("single_flashblock", [False, True])
@pytest.mark.parametrize("scenario", [set_account, reject_bad_input, set_tokens, revert_edits, trace_edits])
def test_state_methods(scenario, single_flashblock: bool) -> None:
    DevChain(single_flashblock=single_flashblock).play(scenario)
