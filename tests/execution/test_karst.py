"""Transactions before and under Karst, with the values from OP's conformance test and the EIPs."""

from typing import Any

import msgspec
import pytest

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import CallReverted, InvalidBlock, InvalidTransaction
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.calls import call, estimate_gas
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account

RECIPIENT = b"\x77" * 20
GAS_HUNGRY_CONTRACT = b"\x78" * 20
CAP = 16_777_216
PAIR = bytes(192)
MODEXP, PAIRING, P256 = (number.to_bytes(20, "big") for number in (0x05, 0x08, 0x100))


@pytest.fixture
def jovian(new_chain: Any) -> Any:
    return new_chain(jovian_time=0)


@pytest.fixture
def karst(new_chain: Any) -> Any:
    return new_chain(jovian_time=0, karst_time=0)


def run(chain: Any, to: bytes | None, gas_limit: int, data: bytes = b"") -> tuple[int, int]:
    """Return (status, gas used) of a transaction executed alone in a block."""
    receipt = chain.open().append(chain.send(1, to, nonce=0, gas_limit=gas_limit, data=data))
    return receipt.status, receipt.gas_used


def test_gas_cap_applies_to_transactions_but_not_deposits(jovian: Any, karst: Any) -> None:
    for chain in (jovian, karst):
        assert run(chain, RECIPIENT, CAP) == (1, 21_000)
    assert run(jovian, RECIPIENT, CAP + 1) == (1, 21_000)
    with pytest.raises(InvalidTransaction, match=r"transaction gas limit too high \(cap: 16777216, tx: 16777217\)"):
        run(karst, RECIPIENT, CAP + 1)
    deposit = karst.deposit(RECIPIENT, RECIPIENT, mint=0, value=0, gas=CAP + 1)
    assert karst.open().append(deposit).status == 1


def test_clz_in_initcode(jovian: Any, karst: Any) -> None:
    initcode = bytes.fromhex("60011e60005260206000f3")
    assert run(jovian, None, 100_000, initcode) == (0, 100_000)
    receipt = karst.open().append(karst.send(1, None, data=initcode, gas_limit=100_000))
    assert receipt.status == 1
    assert call(karst.spec, karst.head, karst.state, data=initcode).output == (255).to_bytes(32, "big")


@pytest.mark.parametrize(
    ("to", "too_little", "enough", "used"), [(MODEXP, 21_300, 21_600, 21_500), (P256, 24_500, 28_000, 27_900)]
)
def test_precompiles_cost_more(jovian: Any, karst: Any, to: bytes, too_little: int, enough: int, used: int) -> None:
    assert run(jovian, to, too_little)[0] == 1
    assert run(karst, to, too_little) == (0, too_little)
    assert run(karst, to, enough) == (1, used)


def test_pairing_accepts_at_most_300_pairs(jovian: Any, karst: Any) -> None:
    gas = 12_000_000
    for chain, pairs, status in ((jovian, 300, 1), (jovian, 301, 1), (karst, 300, 1), (karst, 301, 0)):
        found, used = run(chain, PAIRING, gas, PAIR * pairs)
        assert found == status
        assert (used == gas) == (status == 0)


def test_gas_cap_applies_to_estimates_but_not_calls(new_chain: Any) -> None:
    code = assemble("20000000 gas lt @poor jumpi stop poor: push0 push0 revert")
    for times, limited in (({}, False), ({"karst_time": 0}, True)):
        chain = new_chain({GAS_HUNGRY_CONTRACT: Account(1, 0, Code.from_bytes(code), None)}, jovian_time=0, **times)
        assert call(chain.spec, chain.head, chain.state, to=GAS_HUNGRY_CONTRACT, gas=30_000_000).error is None
        if limited:
            with pytest.raises(CallReverted):
                estimate_gas(chain.spec, chain.head, chain.state, to=GAS_HUNGRY_CONTRACT)
        else:
            assert estimate_gas(chain.spec, chain.head, chain.state, to=GAS_HUNGRY_CONTRACT) > 20_000_000


def test_osaka_without_karst_has_no_op_pairing_limit(new_chain: Any) -> None:
    genesis = default_genesis(jovian_time=0)
    genesis["config"]["osakaTime"] = 0
    chain = new_chain(jovian_time=0)
    chain.spec = load_genesis(genesis)[0]
    assert run(chain, PAIRING, 12_000_000, PAIR * 301)[0] == 1
    assert run(chain, P256, 28_000) == (1, 27_900)
    with pytest.raises(InvalidTransaction, match="gas limit too high"):
        run(chain, RECIPIENT, CAP + 1)


@pytest.mark.parametrize(
    ("times", "text"),
    [
        ({"jovianTime": 5, "karstTime": 9, "osakaTime": 8}, "osakaTime"),
        ({"karstTime": 9}, "before Jovian"),
        ({"jovianTime": 9, "karstTime": 8}, "before Jovian"),
    ],
)
def test_rejects_inconsistent_fork_times(times: dict[str, int], text: str) -> None:
    genesis = default_genesis()
    genesis["config"].update(times)
    with pytest.raises(ValueError, match=text):
        ChainSpec.from_genesis(genesis)


def test_karst_implies_osaka() -> None:
    genesis = default_genesis(jovian_time=5, karst_time=9)
    assert (genesis["config"]["osakaTime"], genesis["config"]["karstTime"]) == (9, 9)
    del genesis["config"]["osakaTime"]
    spec = ChainSpec.from_genesis(genesis)
    assert [spec.rules(time).name for time in (4, 5, 8, 9)] == ["isthmus", "jovian", "jovian", "karst"]
    assert spec.rules(9).osaka


def test_activation_block_allows_only_deposits(new_chain: Any) -> None:
    chain = new_chain(jovian_time=0)
    as_jovian = chain.spec
    chain.spec = msgspec.structs.replace(as_jovian, karst_time=chain.head.timestamp + 1)
    raw = chain.send(1, RECIPIENT)
    block = chain.open()
    with pytest.raises(InvalidTransaction, match="deposits only"):
        block.append(raw)
    block.append(chain.deposit(RECIPIENT, RECIPIENT, mint=0, value=0, gas=50_000))
    execute_block(chain.spec, chain.head, chain.state, block.assemble().block)
    chain.spec, karst = as_jovian, chain.spec
    block = chain.open()
    block.append(raw)
    with pytest.raises(InvalidBlock, match=r"could not apply tx 1: .* deposits only"):
        execute_block(karst, chain.head, chain.state, block.assemble().block)
    chain.spec = karst
    chain.advance(chain.open().assemble())
    assert chain.open().append(raw).status == 1
