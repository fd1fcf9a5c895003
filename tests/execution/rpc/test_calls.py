"""eth_call and eth_estimateGas: results, reverts, overrides, the block environment and estimate accuracy."""

from functools import partial
from itertools import count
from typing import Any

import pytest

from flashblocks.execution.errors import CallReverted, InvalidTransaction, OutOfTime
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.calls import AccountOverride, call, estimate_gas
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account

TARGET = b"\x61" * 20


def chain_with_code(new_chain: Any, source: str) -> Any:
    return new_chain({TARGET: Account(1, 5, Code.from_bytes(assemble(source)), None)})


def test_output_logs_and_gas(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, "7 push0 mstore 9 32 push0 log1 32 push0 return")
    result = call(chain.spec, chain.head, chain.state, to=TARGET)
    assert result.output == (7).to_bytes(32, "big")
    assert result.error is None
    assert result.logs[0].topics == ((9).to_bytes(32, "big"),)
    assert 21_000 < result.gas_used < 25_000


def test_revert_returns_its_data(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, "7 push0 mstore 32 push0 revert")
    result = call(chain.spec, chain.head, chain.state, to=TARGET)
    assert (result.error, result.output) == ("execution reverted", b"")
    assert result.revert_data == (7).to_bytes(32, "big")
    with pytest.raises(CallReverted, match="execution reverted") as caught:
        estimate_gas(chain.spec, chain.head, chain.state, to=TARGET)
    assert caught.value.revert_data == (7).to_bytes(32, "big")


def test_state_overrides_apply_only_to_the_call(new_chain: Any, wallets: list[bytes]) -> None:
    chain = chain_with_code(new_chain, "3 sload push0 mstore 32 push0 return")
    poor = b"\x99" * 20
    overrides = {
        TARGET: AccountOverride(state={3: 44}),
        poor: AccountOverride(balance=10, nonce=3),
    }
    result = call(chain.spec, chain.head, chain.state, sender=poor, to=TARGET, value=10, overrides=overrides)
    assert result.output == (44).to_bytes(32, "big")
    diff = {TARGET: AccountOverride(state_diff={3: 45}, code=assemble("3 sload push0 mstore8 1 push0 return"))}
    assert call(chain.spec, chain.head, chain.state, to=TARGET, overrides=diff).output == b"\x2d"
    assert call(chain.spec, chain.head, chain.state, to=TARGET).output == bytes(32)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        call(chain.spec, chain.head, chain.state, sender=poor, to=TARGET, value=10)


def test_creation_returns_the_deployed_code(chain: Any, wallets: list[bytes]) -> None:
    result = call(chain.spec, chain.head, chain.state, sender=wallets[1], data=assemble("3 push0 return"))
    assert result.output == bytes(3)


@pytest.mark.parametrize(
    "source",
    [
        "stop",
        "1 push0 sstore stop",
        "push0 push0 push0 push0 push0 0x" + "62" * 20 + " gas call pop 5 5 sstore stop",
        "gas 60000 lt @fine jumpi push0 push0 revert fine: stop",  # needs more gas than it uses
    ],
)
def test_estimate_is_sufficient_and_tight(new_chain: Any, source: str) -> None:
    chain = chain_with_code(new_chain, source)
    estimate = estimate_gas(chain.spec, chain.head, chain.state, to=TARGET)
    assert call(chain.spec, chain.head, chain.state, to=TARGET, gas=estimate).error is None
    smaller = int(estimate * 0.95)
    try:
        assert call(chain.spec, chain.head, chain.state, to=TARGET, gas=smaller).error is not None
    except InvalidTransaction as error:
        assert "intrinsic gas too low" in str(error)


def test_rejects_gas_price_below_base_fee(chain: Any, wallets: list[bytes]) -> None:
    for method in (call, estimate_gas):
        with pytest.raises(InvalidTransaction, match="max fee per gas less than block base fee"):
            method(chain.spec, chain.head, chain.state, sender=wallets[1], to=TARGET, gas_price=1)


def test_gas_price_is_base_fee_plus_tip(new_chain: Any, wallets: list[bytes]) -> None:
    """GASPRICE - BASEFEE matches geth and reth. Without any fee, both read as 0."""
    chain = chain_with_code(new_chain, "basefee gasprice sub push0 mstore 32 push0 return")
    fee = chain.head.base_fee_per_gas

    def paid(**fees: int) -> int:
        result = call(chain.spec, chain.head, chain.state, sender=wallets[1], to=TARGET, gas=100_000, **fees)
        return int.from_bytes(result.output, "big")

    assert paid(gas_price=10**9, tip=11) == 11
    assert paid(gas_price=fee + 5, tip=11) == 5, "never more than the maximum"
    assert paid(gas_price=fee + 7) == 7, "a legacy price is paid in full"
    assert paid() == 0
    for run in (call, estimate_gas):
        with pytest.raises(InvalidTransaction, match="max priority fee per gas higher than max fee per gas"):
            run(chain.spec, chain.head, chain.state, sender=wallets[1], to=TARGET, gas_price=10**9, tip=10**9 + 1)
        with pytest.raises(InvalidTransaction, match="max priority fee per gas higher than max fee per gas"):
            run(chain.spec, chain.head, chain.state, sender=wallets[1], to=TARGET, gas_price=0, tip=1)


def test_overrides_blob_base_fee(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, "blobbasefee push0 mstore 32 push0 return")
    for override, read in ((None, 1), (7, 7)):
        result = call(chain.spec, chain.head, chain.state, to=TARGET, blob_base_fee=override)
        assert int.from_bytes(result.output, "big") == read


def test_estimate_reports_insufficient_funds(chain: Any) -> None:
    poor = b"\x71" * 20
    to = b"\x62" * 20
    with pytest.raises(InvalidTransaction, match=rf"insufficient funds .* have 0 want {21_000 * 10**9}$"):
        estimate_gas(chain.spec, chain.head, chain.state, sender=poor, to=to, gas_price=10**9)
    assert estimate_gas(chain.spec, chain.head, chain.state, sender=poor, to=to) == 21_000


def test_estimates_of_transfers_are_exact(chain: Any, wallets: list[bytes]) -> None:
    to = b"\x62" * 20
    assert estimate_gas(chain.spec, chain.head, chain.state, sender=wallets[1], to=to, value=1) == 21_000
    floor = 21_000 + 40 * 100
    assert estimate_gas(chain.spec, chain.head, chain.state, to=to, data=b"\1" * 100) == floor
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        estimate_gas(chain.spec, chain.head, chain.state, sender=to, to=to, value=1)


def test_endless_loop_estimate_exceeds_allowance(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, "x: @x jump")
    with pytest.raises(CallReverted, match="gas required exceeds allowance"):
        estimate_gas(chain.spec, chain.head, chain.state, to=TARGET, gas=200_000)
    assert call(chain.spec, chain.head, chain.state, to=TARGET, gas=200_000).error == "out of gas"


def test_a_call_stops_at_its_deadline(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, "x: @x jump")
    for run in (call, estimate_gas):
        ticks = iter(range(10**9))
        with pytest.raises(OutOfTime):
            run(chain.spec, chain.head, chain.state, to=TARGET, deadline=20.0, clock=lambda t=ticks: float(next(t)))  # type: ignore[misc]
        assert next(ticks) < 30


def test_long_precompile_respects_deadline(new_chain: Any) -> None:
    """One BLAKE2F round costs one gas, so a single call may run millions of rounds."""
    chain = chain_with_code(
        new_chain, "calldatasize push0 push0 calldatacopy 64 push0 calldatasize push0 9 gas staticcall"
    )
    clock_reads = count()
    run = partial(
        call, chain.spec, chain.head, chain.state, to=TARGET, deadline=200.0, clock=lambda: float(next(clock_reads))
    )
    assert run(data=(12).to_bytes(4, "big") + bytes(209), gas=30_000_000).error is None
    with pytest.raises(OutOfTime):
        run(data=(20_000_000).to_bytes(4, "big") + bytes(209), gas=30_000_000)


def test_block_environment_and_block_hashes(chain: Any) -> None:
    opcodes = {0x43: chain.head.number, 0x42: chain.head.timestamp, 0x46: 901, 0x45: chain.head.gas_limit, 0x48: 0}
    for opcode, expected in opcodes.items():
        code = bytes((opcode,)) + assemble("push0 mstore 32 push0 return")
        result = call(chain.spec, chain.head, chain.state, to=TARGET, overrides={TARGET: AccountOverride(code=code)})
        assert int.from_bytes(result.output, "big") == expected
    import msgspec

    later = msgspec.structs.replace(chain.head, number=300, parent_hash=b"\x01" * 32)
    known = {299: b"\xff" * 32, 298: b"\x02" * 32, 44: b"\x03" * 32, 43: b"\x04" * 32}
    for number, expected_hash in (
        (299, b"\x01" * 32),
        (298, b"\x02" * 32),
        (44, b"\x03" * 32),
        (43, bytes(32)),
        (300, bytes(32)),
    ):
        code = assemble(f"{number}") + b"\x40" + assemble("push0 mstore 32 push0 return")
        overrides = {TARGET: AccountOverride(code=code)}
        result = call(chain.spec, later, chain.state, to=TARGET, overrides=overrides, block_hashes=known)
        assert result.output == expected_hash
