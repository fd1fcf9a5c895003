"""GasPriceOracle matches golden values of the upstream contract (1.6.0) and the fees that blocks charge."""

import random
from typing import Any

import pytest
from eth_abi import encode

from flashblocks.execution.block.fees import GAS_PRICE_ORACLE, L1_BLOCK, l1_gas_used
from flashblocks.execution.evm.assembler import selector
from flashblocks.execution.primitives.fastlz import fastlz_size
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.calls import AccountOverride, CallResult, call

ISTHMUS = {1: 10**9, 7: 3, 3: 1368 << 96 | 810_949 << 64, 8: 7 << 64 | 11}
JOVIAN = ISTHMUS | {8: 400 << 96 | ISTHMUS[8]}
SIGNATURE_BYTES = 68
SAMPLE_DATA = bytes((7 * at * at + at // 3) % 256 for at in range(600))


def call_oracle(chain: Any, signature: str, *values: Any, l1_block: dict[int, int] = JOVIAN) -> CallResult:
    types = signature[signature.index("(") + 1 : -1].split(",") if values else []
    overrides = {L1_BLOCK: AccountOverride(state_diff=l1_block)}
    data = selector(signature) + encode(types, values)
    return call(chain.spec, chain.head, chain.state, to=GAS_PRICE_ORACLE, data=data, overrides=overrides)


def call_oracle_uint(chain: Any, signature: str, *values: Any, l1_block: dict[int, int] = JOVIAN) -> int:
    result = call_oracle(chain, signature, *values, l1_block=l1_block)
    assert result.error is None
    return int.from_bytes(result.output, "big")


def test_matches_golden_values_of_upstream_contract(chain: Any) -> None:
    assert (
        call_oracle_uint(chain, "getL1Fee(bytes)", b"")
        == call_oracle_uint(chain, "getL1Fee(bytes)", b"\x02" * 90)
        == 2_188_800_243
    )
    assert call_oracle_uint(chain, "getL1Fee(bytes)", SAMPLE_DATA) == 11_646_385_025
    assert call_oracle_uint(chain, "getL1GasUsed(bytes)", b"") == 1_600
    assert call_oracle_uint(chain, "getL1GasUsed(bytes)", SAMPLE_DATA) == 8_513
    assert call_oracle_uint(chain, "getL1FeeUpperBound(uint256)", 100) == 2_436_800_066
    assert call_oracle_uint(chain, "getOperatorFee(uint256)", 21_000, l1_block=ISTHMUS) == 11
    assert call_oracle_uint(chain, "getOperatorFee(uint256)", 21_000, l1_block=JOVIAN) == 14_700_011


def test_getters_and_deprecated_functions(chain: Any) -> None:
    expected = {"l1BaseFee": 10**9, "blobBaseFee": 3, "baseFeeScalar": 1368, "blobBaseFeeScalar": 810_949}
    expected |= {"decimals": 6, "DECIMALS": 6, "isEcotone": 1, "isFjord": 1, "isIsthmus": 1, "isJovian": 1}
    assert {name: call_oracle_uint(chain, f"{name}()") for name in expected} == expected
    assert call_oracle_uint(chain, "isJovian()", l1_block=ISTHMUS) == 0
    assert call_oracle(chain, "version()").output == encode(["string"], ["1.6.0"])
    revert_data = call_oracle(chain, "overhead()").revert_data
    assert revert_data == selector("Error(string)") + encode(["string"], ["GasPriceOracle: overhead() is deprecated"])
    assert call_oracle(chain, "nothing()").error == call_oracle(chain, "getL1Fee(bytes)").error == "execution reverted"


@pytest.mark.parametrize("seed", range(12))
def test_fastlz_size_matches_block_execution(chain: Any, seed: int) -> None:
    """Use random data from small and large alphabets, with near, far and over-long repetitions."""
    rng = random.Random(seed)
    letters = bytes(rng.randrange(256) for _ in range(rng.choice((1, 2, 5, 40, 256))))
    data = bytes(rng.choice(letters) for _ in range(rng.randrange(900)))
    data += data[: rng.randrange(400)] + bytes(rng.randrange(600)) + data[-200:]
    assert call_oracle_uint(chain, "getL1GasUsed(bytes)", data) == l1_gas_used(fastlz_size(data) + SIGNATURE_BYTES)


def test_l1_fee_matches_receipt(chain: Any) -> None:
    block = chain.open()
    for data in (b"", SAMPLE_DATA):
        raw = chain.send(1, b"\x31" * 20, data=data, gas_limit=100_000)
        charged = block.append(raw).l1_fee
        state = block.assemble().state
        unsigned = selector("getL1Fee(bytes)") + encode(["bytes"], [raw[: -SIGNATURE_BYTES + 1]])
        quote = call(chain.spec, chain.head, state, to=GAS_PRICE_ORACLE, data=unsigned)
        assert int.from_bytes(quote.output, "big") == pytest.approx(charged, rel=0.02)
        assert decode_transaction(raw).data == data
