"""The state methods of a development chain, with results as observed on anvil."""

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID, build_alloc_state
from flashblocks.execution.block.genesis_files import read_alloc
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.rpc_node.unsupported_methods import ALIASES, DEV_ONLY_METHODS, REJECTIONS, UNSUPPORTED_METHODS
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.accounts import ACCOUNT, ALLOWANCE, BALANCE_OF, OWNER, WETH, word
from tests.actors.rpc_node.dev.simulated_chain import SimulatedChain, run_on_dev_chain, signed

WORD_MAX = 2**256 - 1
RETURNS_SLOT_ONE = data(assemble("1 sload push0 mstore 32 push0 return"))


async def set_account(chain: SimulatedChain) -> None:
    assert await chain.call("hardhat_setStorageAt", ACCOUNT, "0x1", word(7)) is True
    assert await chain.call("hardhat_setCode", ACCOUNT, RETURNS_SLOT_ONE) is None
    assert await chain.number("eth_call", {"to": ACCOUNT}, "latest") == 7
    for wei in (WORD_MAX, 5):
        assert await chain.call("anvil_setBalance", ACCOUNT, hex(wei)) is None
        assert await chain.number("eth_getBalance", ACCOUNT, "latest") == wei
    assert await chain.number("eth_getTransactionCount", ACCOUNT, "latest") == 0


async def reject_bad_input(chain: SimulatedChain) -> None:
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


async def set_tokens(chain: SimulatedChain) -> None:
    for amount in (5, 5, 0, WORD_MAX):
        assert await chain.call("anvil_dealERC20", ACCOUNT, WETH, hex(amount)) is None
        assert await chain.number("eth_call", BALANCE_OF) == amount
    assert await chain.call("anvil_setERC20Allowance", ACCOUNT, OWNER, WETH, "0x9") is None
    assert await chain.number("eth_call", ALLOWANCE) == 9
    with pytest.raises(RpcRejected, match="no slot found"):
        await chain.call("anvil_dealERC20", ACCOUNT, OWNER, "0x0")


async def send_after_edits(chain: SimulatedChain) -> None:
    """The ingress and the pools validate against the edited nonce and balance, though they have seen the account."""
    await chain.call("eth_sendRawTransactionSync", signed(5, 0))
    await chain.call("evm_setAccountNonce", OWNER, hex(65_536))
    assert (await chain.call("eth_sendRawTransactionSync", signed(5, 65_536)))["status"] == "0x1"
    with pytest.raises(RpcRejected, match="cannot be lowered"):
        await chain.call("anvil_setNonce", OWNER, "0x1")
    await chain.call("anvil_setBalance", OWNER, "0x0")
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await chain.call("eth_sendRawTransaction", signed(5, 65_537))
    await chain.call("anvil_setBalance", OWNER, hex(WORD_MAX))
    assert (await chain.call("eth_sendRawTransactionSync", signed(5, 65_537)))["status"] == "0x1"


async def spend_new_funds_at_once(chain: SimulatedChain) -> None:
    """The execution client from which the ingress fetches the account may not have the block yet."""
    for number in range(1, 7):
        key = number.to_bytes(32)
        raw = sign_transaction(key, chain_id=DEFAULT_CHAIN_ID, nonce=0, to=bytes(20))
        address = data(decode_transaction(raw).sender)
        if number % 2:
            await chain.call("anvil_setBalance", address, hex(10**18))
        else:
            await chain.transfer(to=address, value=hex(10**18))
        await chain.call("anvil_mine", number % 3)
        assert (await chain.call("eth_sendRawTransactionSync", data(raw)))["status"] == "0x1"


async def revert_edits(chain: SimulatedChain) -> None:
    snapshot = await chain.call("anvil_snapshot")
    await chain.call("anvil_setCode", WETH, "0x" + "ef01" * 125_000)
    assert len(await chain.call("eth_getCode", WETH, "latest")) == 500_002
    assert await chain.call("anvil_revert", snapshot) is True
    await chain.call("anvil_mine", 2)
    assert await chain.number("eth_call", {"to": WETH, "data": "0x313ce567"}) == 18


async def trace_edits(chain: SimulatedChain) -> None:
    await chain.call("anvil_addBalance", ACCOUNT, "0x1")
    for number in range(1, await chain.number("eth_blockNumber") + 1):
        block = await chain.call("eth_getBlockByNumber", hex(number), False)
        for tracer in ({}, {"tracer": "callTracer"}, {"tracer": "prestateTracer"}):
            traces = await chain.call("debug_traceBlockByNumber", hex(number), tracer)
            assert [each["txHash"] for each in traces if "result" in each] == block["transactions"]
        for tx_hash in block["transactions"]:
            assert isinstance(await chain.call("trace_transaction", tx_hash), list)


async def edit_after_accepted_transactions(chain: SimulatedChain) -> None:
    await chain.call("eth_sendRawTransaction", signed(5, 0, to=bytes.fromhex(ACCOUNT[2:]), value=1))
    await chain.call("anvil_setBalance", ACCOUNT, "0x64")
    await chain.call("eth_sendRawTransaction", signed(5, 9))
    await chain.call("anvil_setNonce", OWNER, 9)
    await chain.call("evm_mine")
    assert await chain.number("eth_getBalance", ACCOUNT, "latest") == 100
    assert await chain.number("eth_getTransactionCount", OWNER, "latest") == 10, "the edit closed the nonce gap"


async def dump_state(chain: SimulatedChain) -> None:
    """A dump is complete if its accounts have the state root of the head."""

    async def assert_dump_is_complete() -> None:
        accounts = read_alloc(await chain.call("anvil_dumpState"))
        assert data(build_alloc_state(accounts).root) == (await chain.block())["stateRoot"]

    await chain.call("anvil_setStorageAt", ACCOUNT, "0x1", word(7))
    await chain.call("eth_sendTransaction", {"from": OWNER, "to": WETH, "value": "0x5"})
    snapshot = await chain.call("evm_snapshot")
    await chain.call("eth_sendUnsignedTransaction", {"from": ACCOUNT, "data": data(assemble("9 8 sstore"))})
    await assert_dump_is_complete()
    await chain.call("evm_revert", snapshot)
    await chain.call("eth_sendTransaction", {"from": OWNER, "data": data(assemble("7 6 sstore"))})
    await assert_dump_is_complete()


async def answer_every_method(chain: SimulatedChain) -> None:
    """Every name has a handler, and no method that needs a development chain is left with its rejection."""
    served = chain.component("rpc-0").server.methods
    assert {*ALIASES, *ALIASES.values(), *REJECTIONS} <= set(served)
    assert [name for name in DEV_ONLY_METHODS if served[name].__name__ == "reject"] == []
    for name in UNSUPPORTED_METHODS:
        with pytest.raises(RpcRejected, match=f"{name}: .{{20}}"):
            await chain.call(name)


SCENARIOS = (
    reject_bad_input,
    set_tokens,
    send_after_edits,
    spend_new_funds_at_once,
    edit_after_accepted_transactions,
    revert_edits,
    trace_edits,
    dump_state,
    answer_every_method,
)


@pytest.mark.extended
def test_sets_code_storage_and_balance() -> None:
    run_on_dev_chain(set_account)


@pytest.mark.release
@pytest.mark.parametrize("subsecond", [False, True])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_state_methods(scenario, subsecond: bool) -> None:
    run_on_dev_chain(scenario, subsecond=subsecond)
