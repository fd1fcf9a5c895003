"""Multicall3, the deployment proxy and Create2Deployer behave as they do on other chains."""

from typing import Any

import pytest
from eth_abi import decode, encode

from flashblocks.execution.block.fees import MESSAGE_PASSER, WETH
from flashblocks.execution.block.preinstalls import CREATE2_DEPLOYER, DEPLOYMENT_PROXY, MULTICALL, preinstalls
from flashblocks.execution.evm.assembler import assemble, selector
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.rpc.calls import AccountOverride, CallResult, call

CHAIN_ID = selector("getChainId()")
BALANCE_OF = selector("balanceOf(address)")
REVERTING_CONTRACT = b"\x51" * 20
ECHO_CONTRACT = b"\x52" * 20
EMPTY_ADDRESS = b"\x53" * 20
OVERRIDES = {
    REVERTING_CONTRACT: AccountOverride(code=assemble("0xabcd push0 mstore 2 30 revert")),
    ECHO_CONTRACT: AccountOverride(code=assemble("calldatasize push0 push0 calldatacopy callvalue calldatasize mstore "
                                          "32 calldatasize add push0 return")),
}  # fmt: skip
RESULTS_TYPE = "(bool,bytes)[]"


def call_contract(chain: Any, to: bytes, data: bytes, value: int = 0) -> CallResult:
    sender = b"\x61" * 20
    rich = OVERRIDES | {sender: AccountOverride(balance=10**18)}
    return call(chain.spec, chain.head, chain.state, sender=sender, to=to, data=data, value=value, overrides=rich)


def revert_data_for(text: str) -> bytes:
    return selector("Error(string)") + encode(["string"], [text])


def test_aggregate3_matches_upstream_golden_call(chain: Any) -> None:
    words = ["20", "1", "20", "ca11bde05977b3631167028862be2a173976ca11", "1", "60", "4"]
    data = "82ad56cb" + "".join(word.rjust(64, "0") for word in words) + "3408e470".ljust(64, "0")
    returned = call_contract(chain, MULTICALL, bytes.fromhex(data)).output
    assert returned == b"".join(value.to_bytes(32, "big") for value in (32, 1, 32, 1, 64, 32, 901))


@pytest.mark.parametrize("size", [0, 1, 31, 32, 33, 100])
def test_aggregate3_has_a_result_for_each_call(chain: Any, size: int) -> None:
    data = bytes(range(1, size + 1))
    calls = [
        (ECHO_CONTRACT, False, data),
        (REVERTING_CONTRACT, True, b"\xff" * 70),
        (EMPTY_ADDRESS, False, data),
        (MULTICALL, False, CHAIN_ID),
    ]
    result = call_contract(chain, MULTICALL, selector("aggregate3((address,bool,bytes)[])") + encode(
        ["(address,bool,bytes)[]"], [calls]))  # fmt: skip
    expected = [(True, data + bytes(32)), (False, b"\xab\xcd"), (True, b""), (True, encode(["uint256"], [901]))]
    assert result.output == encode([RESULTS_TYPE], [expected])


def test_required_call_failure_reverts_batch(chain: Any) -> None:
    reverted = revert_data_for("Multicall3: call failed")
    pair = "(address,bytes)[]"
    for signature, types, values in (
        ("aggregate3((address,bool,bytes)[])", ["(address,bool,bytes)[]"], [[(REVERTING_CONTRACT, False, b"")]]),
        (f"aggregate({pair})", [pair], [[(ECHO_CONTRACT, b""), (REVERTING_CONTRACT, b"")]]),
        (f"tryAggregate(bool,{pair})", ["bool", pair], [True, [(REVERTING_CONTRACT, b"")]]),
        (f"blockAndAggregate({pair})", [pair], [[(REVERTING_CONTRACT, b"")]]),
    ):
        assert call_contract(chain, MULTICALL, selector(signature) + encode(types, values)).revert_data == reverted, (
            signature
        )


def test_legacy_aggregate_variants(chain: Any) -> None:
    pair = "(address,bytes)[]"
    number = chain.head.number
    calls = [(ECHO_CONTRACT, b"one"), (ECHO_CONTRACT, b"")]
    failing = [*calls, (REVERTING_CONTRACT, b"")]
    echoed = [b"one" + bytes(32), bytes(32)]
    results = [(True, returned) for returned in echoed]
    data = selector(f"aggregate({pair})") + encode([pair], [calls])
    assert call_contract(chain, MULTICALL, data).output == encode(["uint256", "bytes[]"], [number, echoed])
    data = selector(f"tryAggregate(bool,{pair})") + encode(["bool", pair], [False, failing])
    assert call_contract(chain, MULTICALL, data).output == encode([RESULTS_TYPE], [[*results, (False, b"\xab\xcd")]])
    with_block = ["uint256", "bytes32", RESULTS_TYPE]
    data = selector(f"tryBlockAndAggregate(bool,{pair})") + encode(["bool", pair], [False, failing])
    returned = call_contract(chain, MULTICALL, data).output
    assert returned == encode(with_block, [number, bytes(32), [*results, (False, b"\xab\xcd")]])
    data = selector(f"blockAndAggregate({pair})") + encode([pair], [calls])
    assert call_contract(chain, MULTICALL, data).output == encode(with_block, [number, bytes(32), results])


def test_aggregate3_value_forwards_values_and_checks_sum(chain: Any) -> None:
    calls = "(address,bool,uint256,bytes)[]"
    data = selector(f"aggregate3Value({calls})") + encode(
        [calls], [[(ECHO_CONTRACT, False, 3, b""), (REVERTING_CONTRACT, True, 4, b""), (ECHO_CONTRACT, False, 0, b"x")]]
    )
    returned = decode([RESULTS_TYPE], call_contract(chain, MULTICALL, data, value=7).output)[0]
    assert [int.from_bytes(output[-32:], "big") for _, output in returned] == [3, 0xABCD, 0]
    assert call_contract(chain, MULTICALL, data, value=8).revert_data == revert_data_for("Multicall3: value mismatch")


def test_aggregates_1500_calls(chain: Any) -> None:
    pair = "(address,bytes)[]"
    data = selector(f"aggregate({pair})") + encode([pair], [[(MULTICALL, CHAIN_ID)] * 1_500])
    assert len(decode(["uint256", "bytes[]"], call_contract(chain, MULTICALL, data).output)[1]) == 1_500


def test_getters(chain: Any) -> None:
    expected = {
        "getBlockNumber": chain.head.number,
        "getCurrentBlockTimestamp": chain.head.timestamp,
        "getChainId": 901,
    }
    expected |= {"getCurrentBlockGasLimit": chain.head.gas_limit, "getBasefee": 0}
    expected["getCurrentBlockCoinbase"] = int.from_bytes(chain.head.fee_recipient, "big")
    expected["getCurrentBlockDifficulty"] = int.from_bytes(chain.head.prev_randao, "big")
    for name, value in expected.items():
        assert call_contract(chain, MULTICALL, selector(f"{name}()")).output == encode(["uint256"], [value]), name
    balance = selector("getEthBalance(address)") + encode(["address"], [b"\x61" * 20])
    assert call_contract(chain, MULTICALL, balance).output == encode(["uint256"], [10**18])
    for data, value in ((b"", 1), (CHAIN_ID, 1), (b"\1\2\3\4", 0)):
        reverted = call_contract(chain, MULTICALL, data, value=value)
        assert (reverted.error, reverted.revert_data) == ("execution reverted", b"")


def test_deployment_proxy_deploys_at_create2_address(chain: Any) -> None:
    """Foundry checks the proxy's code hash and reads the new address from 20 bytes of output."""
    code = preinstalls()[DEPLOYMENT_PROXY]
    assert keccak256(code).hex() == "2fa86add0aed31f33a762c9d88e807c475bd51d0f52bd0955754b2608f7e4989"
    salt = b"\x07" * 32
    init = assemble("0x5ffd push0 mstore 2 30 return")
    block = chain.open()
    created_address = keccak256(b"\xff" + DEPLOYMENT_PROXY + salt + keccak256(init))[12:]
    assert call_contract(chain, DEPLOYMENT_PROXY, salt + init).output == created_address
    raw = chain.send(1, DEPLOYMENT_PROXY, data=salt + init, gas_limit=200_000)
    assert block.append(raw).status == 1
    assert block.assemble().state.code(created_address) == b"\x5f\xfd"


def test_create2_deployer(chain: Any) -> None:
    salt = b"\x07" * 32
    init = assemble("callvalue push0 sstore 0x5ffd push0 mstore 2 30 return")
    created_address = keccak256(b"\xff" + CREATE2_DEPLOYER + salt + keccak256(init))[12:]
    calldata = selector("computeAddress(bytes32,bytes32)") + salt + keccak256(init)
    assert call_contract(chain, CREATE2_DEPLOYER, calldata).output == encode(["address"], [created_address])
    calldata = selector("computeAddressWithDeployer(bytes32,bytes32,address)") + salt + keccak256(init)
    assert (
        call_contract(chain, CREATE2_DEPLOYER, calldata + encode(["address"], [CREATE2_DEPLOYER])).output[12:]
        == created_address
    )
    block = chain.open()
    deploy = selector("deploy(uint256,bytes32,bytes)") + encode(["uint256", "bytes32", "bytes"], [5, salt, init])
    assert call_contract(chain, CREATE2_DEPLOYER, deploy).revert_data == revert_data_for("Create2: Failed on deploy")
    assert block.append(chain.send(1, CREATE2_DEPLOYER, value=5, gas_limit=100_000)).status == 1
    assert block.append(chain.send(1, CREATE2_DEPLOYER, data=deploy, gas_limit=200_000)).status == 1
    state = block.assemble().state
    assert (state.code(created_address), state.balance(created_address), state.storage(created_address, 0)) == (
        b"\x5f\xfd",
        5,
        5,
    )
    nothing = selector("deploy(uint256,bytes32,bytes)") + encode(["uint256", "bytes32", "bytes"], [0, salt, b""])
    assert call_contract(chain, CREATE2_DEPLOYER, nothing).revert_data == revert_data_for(
        "Create2: bytecode length is zero"
    )


def test_message_passer_has_proxy_admin_storage(chain: Any) -> None:
    """op-geth and op-node treat a message passer with empty storage as a sign of a pre-Isthmus chain."""
    slot = int.from_bytes(keccak256(b"eip1967.proxy.admin"), "big") - 1
    assert chain.state.storage(MESSAGE_PASSER, slot) == 0x4200000000000000000000000000000000000018
    assert chain.head.withdrawals_root == chain.state.storage_root(MESSAGE_PASSER)
    assert chain.state.code(WETH)
