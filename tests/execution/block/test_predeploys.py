"""The predeploys behave like the OP originals wherever the protocol and its clients depend on them."""

from typing import Any

import pytest
from eth_abi import encode

from flashblocks.execution.block.fees import L1_BLOCK, MESSAGE_PASSER
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.predeploys import L1_BLOCK_GETTERS, MESSAGE_PASSED_TOPIC
from flashblocks.execution.evm.assembler import assemble, selector
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode as rlp
from flashblocks.execution.rpc.calls import call


def word(value: int | bytes) -> bytes:
    return value.to_bytes(32, "big") if isinstance(value, int) else value.rjust(32, b"\0")


def read_l1_block(chain: Any, state: Any, signature: str) -> int:
    result = call(chain.spec, chain.head, state, to=L1_BLOCK, data=selector(signature))
    assert result.error is None
    return int.from_bytes(result.output, "big")


@pytest.mark.parametrize("jovian_time", [None, 0])
def test_l1_block_getters_return_deposited_attributes(new_chain: Any, jovian_time: int | None) -> None:
    chain = new_chain(jovian_time=jovian_time)
    chain.l1 = {"operator_fee_scalar": 0xA1A2A3A4, "operator_fee_constant": 0xB1B2B3B4B5B6B7B8, "sequence_number": 5}
    chain.l1["da_footprint_gas_scalar"] = 0xC1C2
    state = chain.open().assemble().state
    expected = {
        "number()": 7,
        "timestamp()": chain.head.timestamp,
        "basefee()": 10**9,
        "hash()": int.from_bytes(b"\x0c" * 32, "big"),
        "sequenceNumber()": 5,
        "blobBaseFeeScalar()": 1_014_213,
        "baseFeeScalar()": 5_227,
        "batcherHash()": 0,
        "l1FeeOverhead()": 0,
        "l1FeeScalar()": 0,
        "blobBaseFee()": 3,
        "operatorFeeConstant()": 0xB1B2B3B4B5B6B7B8,
        "operatorFeeScalar()": 0xA1A2A3A4,
        "daFootprintGasScalar()": 0xC1C2 if jovian_time is not None else 0,
    }
    assert {signature: read_l1_block(chain, state, signature) for signature in L1_BLOCK_GETTERS} == expected
    assert read_l1_block(chain, state, "DEPOSITOR_ACCOUNT()") == 0xDEADDEADDEADDEADDEADDEADDEADDEADDEAD0001
    assert call(chain.spec, chain.head, state, to=L1_BLOCK, data=b"\1\2\3\4").error == "execution reverted"


def test_gas_paying_token_is_ether(chain: Any) -> None:
    expected = {
        "isCustomGasToken()": encode(["bool"], [False]),
        "gasPayingToken()": encode(["address", "uint8"], [b"\xee" * 20, 18]),
        "gasPayingTokenName()": encode(["string"], ["Ether"]),
        "gasPayingTokenSymbol()": encode(["string"], ["ETH"]),
    }
    for signature, answer in expected.items():
        assert call(chain.spec, chain.head, chain.state, to=L1_BLOCK, data=selector(signature)).output == answer


def test_withdrawn_ether_can_be_burnt(chain: Any) -> None:
    block = chain.open()
    assert block.append(chain.send(1, MESSAGE_PASSER, value=5, gas_limit=120_000)).status == 1
    assert block.assemble().state.balance(MESSAGE_PASSER) == 5
    (log,) = block.append(chain.send(1, MESSAGE_PASSER, data=selector("burn()"), gas_limit=120_000)).logs
    assert log.topics == (keccak256(b"WithdrawerBalanceBurnt(uint256)"), word(5))
    state = block.assemble().state
    assert state.balance(MESSAGE_PASSER) == 0
    created = keccak256(rlp([MESSAGE_PASSER, b"\1"]))[12:]
    assert state.balance(created) == 0, "the ether is destroyed"
    version = call(chain.spec, chain.head, state, to=MESSAGE_PASSER, data=selector("MESSAGE_VERSION()"))
    assert version.output == word(1)


def test_selectors_match_specification() -> None:
    assert selector("setL1BlockValuesEcotone()").hex() == "440a5e20"
    assert selector("setL1BlockValuesIsthmus()").hex() == "098999be"
    assert selector("setL1BlockValuesJovian()").hex() == "3db6be2b"


def test_only_depositor_can_set_l1_block_values(chain: Any) -> None:
    data = selector("setL1BlockValuesIsthmus()") + bytes(172)
    result = call(chain.spec, chain.head, chain.state, to=L1_BLOCK, data=data)
    assert result.revert_data == bytes.fromhex("3cc50b45")


@pytest.mark.parametrize("data", [b"", b"\xaa" * 32, b"\xbb" * 33, b"\xcc" * 100])
def test_a_withdrawal_is_recorded_and_the_header_commits_to_it(chain: Any, wallets: list[bytes], data: bytes) -> None:
    target = b"\x31" * 20
    arguments = word(target) + word(200_000) + word(0x60) + word(len(data)) + data + bytes(-len(data) % 32)
    raw = chain.send(
        1,
        MESSAGE_PASSER,
        value=10**15,
        data=selector("initiateWithdrawal(address,uint256,bytes)") + arguments,
        gas_limit=200_000,
    )
    block = chain.open()
    empty = block.assemble().header.withdrawals_root
    receipt = block.append(raw)
    assert receipt.status == 1
    padded = data + bytes(-len(data) % 32)
    nonce = 1 << 240
    message = (nonce, wallets[1], target, 10**15, 200_000, 0xC0, len(data))
    hashed = keccak256(b"".join(word(part) for part in message) + padded)
    (log,) = receipt.logs
    assert log.topics == (MESSAGE_PASSED_TOPIC, word(nonce), word(wallets[1]), word(target))
    assert log.data == word(10**15) + word(200_000) + word(0x80) + hashed + word(len(data)) + padded
    sealed = block.assemble()
    assert sealed.state.storage(MESSAGE_PASSER, int.from_bytes(keccak256(hashed + word(0)), "big")) == 1
    assert sealed.state.storage(MESSAGE_PASSER, 1) == 1
    assert sealed.header.withdrawals_root == sealed.state.storage_root(MESSAGE_PASSER) != empty
    execute_block(chain.spec, chain.head, chain.state, sealed.block)
    probe = selector("sentMessages(bytes32)") + hashed
    assert call(chain.spec, chain.head, sealed.state, to=MESSAGE_PASSER, data=probe).output == word(1)
    probe = selector("messageNonce()")
    assert call(chain.spec, chain.head, sealed.state, to=MESSAGE_PASSER, data=probe).output == word(nonce + 1)


def test_plain_ether_is_a_withdrawal_to_its_sender(chain: Any, wallets: list[bytes]) -> None:
    receipt = chain.open().append(chain.send(1, MESSAGE_PASSER, value=5, gas_limit=120_000))
    assert receipt.status == 1
    assert receipt.logs[0].topics[2:] == (word(wallets[1]), word(wallets[1]))


def test_truncated_withdrawal_data_reverts(chain: Any) -> None:
    arguments = word(b"\x31" * 20) + word(1) + word(0x60) + word(33) + bytes(32)
    data = selector("initiateWithdrawal(address,uint256,bytes)") + arguments
    assert chain.open().append(chain.send(1, MESSAGE_PASSER, data=data, gas_limit=200_000)).status == 0


def test_assembler_rejects_invalid_source() -> None:
    with pytest.raises(ValueError, match="unknown label"):
        assemble("@nowhere jump")
    with pytest.raises(ValueError, match="invalid literal"):
        assemble("frobnicate")
    with pytest.raises(ValueError, match="cannot push"):
        assemble("0x" + "00" * 33)
