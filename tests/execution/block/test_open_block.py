"""Block building: deposits, fees, incremental seals, rollback and forks, each checked against block import."""

import random
from typing import Any

import pytest

from flashblocks.execution.block.fees import (
    BASE_FEE_VAULT,
    L1_BLOCK,
    L1_FEE_VAULT,
    OPERATOR_FEE_VAULT,
    SEQUENCER_FEE_VAULT,
    read_l1_parameters,
)
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.system_calls import BEACON_ROOTS_ADDRESS
from flashblocks.execution.errors import InvalidTransaction, OutOfTime
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.state.block_state import HISTORY_ADDRESS

RECIPIENT = b"\x77" * 20
# Initcode that deploys a contract which adds one to slot 0, logs it with one topic, and returns it.
COUNTER = assemble("push0 sload 1 add dup1 push0 sstore dup1 push0 mstore 0xabcd 32 push0 log1 32 push0 return")
COUNTER_INITCODE = assemble(f"{len(COUNTER)} dup1 11 push0 codecopy push0 return stop stop stop")[:11] + COUNTER


def mixed_transactions(chain: Any, wallets: list[bytes], count: int, seed: int) -> list[bytes]:
    """Return transfers, creations, reverts, out-of-gas calls, access lists, large calldata and varied deposits."""
    rng = random.Random(seed)
    raws = []
    for index in range(count):
        sender = rng.randrange(1, 9)
        kind = rng.randrange(9)
        if kind == 0:
            raws.append(chain.send(sender, None, data=COUNTER_INITCODE, gas_limit=200_000))
        elif kind == 1:
            raws.append(chain.send(sender, None, data=assemble("push0 push0 revert"), gas_limit=90_000))
        elif kind == 2:
            raws.append(chain.send(sender, None, data=assemble("x: @x jump"), gas_limit=120_000))
        elif kind == 3:
            entries = ((L1_BLOCK, (1, 7)),)
            data = bytes.fromhex("5cf24969")  # basefee()
            raws.append(chain.send(sender, L1_BLOCK, data=data, access_list=entries, gas_limit=60_000))
        elif kind == 4:
            raws.append(chain.send(sender, RECIPIENT, data=rng.randbytes(300), gas_limit=60_000))
        elif kind == 5:
            fields = {"mint": rng.randrange(10**18), "value": rng.randrange(2 * 10**18)}
            raws.append(chain.deposit(rng.randbytes(20), RECIPIENT, index, gas=50_000, **fields))
        elif kind == 6:
            raws.append(chain.deposit(wallets[9], None, index, gas=200_000, data=COUNTER_INITCODE))
        else:
            to = rng.choice([*wallets, rng.randbytes(20)])
            raws.append(chain.send(sender, to, value=rng.randrange(10**15), kind=rng.choice([0, 1, 2])))
    return raws


def test_an_empty_block_imports(chain: Any) -> None:
    sealed = OpenBlock.start(chain.spec, chain.head, chain.state, chain.attributes()).assemble()
    state, receipts = execute_block(chain.spec, chain.head, chain.state, sealed.block)
    assert state.root == sealed.header.state_root
    assert receipts == ()


def test_system_calls_store_beacon_root_and_parent_hash(chain: Any) -> None:
    state = OpenBlock.start(chain.spec, chain.head, chain.state, chain.attributes()).assemble().state
    time = chain.head.timestamp + 2
    assert state.storage(BEACON_ROOTS_ADDRESS, time % 8191) == time
    assert state.storage(BEACON_ROOTS_ADDRESS, time % 8191 + 8191) == int.from_bytes(b"\x0b" * 32, "big")
    assert state.storage(HISTORY_ADDRESS, 0) == int.from_bytes(chain.head.hash, "big")


def test_l1_fee_parameters_come_from_attributes_deposit(chain: Any) -> None:
    block = chain.open()
    assert block.receipts[0].status == 1
    assert block.receipts[0].deposit_nonce == 0
    l1 = read_l1_parameters(block.state, chain.spec.rules(chain.head.timestamp + 2))
    assert (l1.base_fee, l1.blob_base_fee) == (10**9, 3)
    assert (l1.base_fee_scalar, l1.blob_base_fee_scalar) == (5_227, 1_014_213)
    assert (l1.operator_fee_scalar, l1.operator_fee_constant) == (2_000_000, 77)


def test_every_wei_of_a_transfer_is_accounted_for(chain: Any, wallets: list[bytes]) -> None:
    block = chain.open()
    before = block.assemble().state
    raw = chain.send(1, RECIPIENT, value=12_345)
    receipt = block.append(raw)
    after = block.assemble().state
    tip = 10**6
    base_fee = block.base_fee
    assert receipt.gas_used == 21_000
    assert receipt.effective_gas_price == base_fee + tip
    operator = 21_000 * 2_000_000 // 10**6 + 77
    assert receipt.l1_fee > 0

    def gained(address: bytes) -> int:
        return int(after.balance(address) - before.balance(address))

    assert gained(RECIPIENT) == 12_345
    assert gained(SEQUENCER_FEE_VAULT) == 21_000 * tip
    assert gained(BASE_FEE_VAULT) == 21_000 * base_fee
    assert gained(L1_FEE_VAULT) == receipt.l1_fee
    assert gained(OPERATOR_FEE_VAULT) == operator
    assert gained(wallets[1]) == -(12_345 + 21_000 * (base_fee + tip) + receipt.l1_fee + operator)


def test_unused_operator_fee_is_refunded(chain: Any, wallets: list[bytes]) -> None:
    block = chain.open()
    block.append(chain.send(1, RECIPIENT, value=1, gas_limit=1_000_000))
    assert block.state.get_balance(OPERATOR_FEE_VAULT) == 21_000 * 2 + 77


@pytest.mark.parametrize(
    ("fields", "status", "gas", "balance"),
    [
        ({"mint": 5, "value": 3}, 1, 21_000, 3),
        ({"mint": 5, "value": 9}, 0, 100_000, 0),  # cannot pay its value: gas limit used, mint kept by the sender
        ({"mint": 5, "gas": 20_999}, 0, 20_999, 0),  # below its intrinsic gas
        ({"mint": 5, "gas": 30_000, "data": b"\1" * 300}, 0, 30_000, 0),  # below the floor of EIP-7623
        ({"data": b"\1" * 300}, 1, 21_000 + 40 * 300, 0),
    ],
)
def test_deposit_outcomes(chain: Any, fields: dict[str, Any], status: int, gas: int, balance: int) -> None:
    block = chain.open()
    sender = b"\x55" * 20
    receipt = block.append(chain.deposit(sender, RECIPIENT, **fields))
    assert (receipt.status, receipt.gas_used, receipt.deposit_nonce) == (status, gas, 0)
    assert block.state.get_nonce(sender) == 1
    assert block.state.get_balance(RECIPIENT) == balance
    assert block.state.get_balance(sender) == fields.get("mint", 0) - balance
    sealed = block.assemble()
    execute_block(chain.spec, chain.head, chain.state, sealed.block)


def test_a_reverting_deposit_keeps_its_mint(chain: Any) -> None:
    block = chain.open()
    receipt = block.append(chain.deposit(b"\x55" * 20, None, mint=9, data=assemble("push0 push0 revert")))
    assert receipt.status == 0
    assert receipt.gas_used < 100_000
    assert block.state.get_balance(b"\x55" * 20) == 9


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("jovian_time", [None, 0])
def test_incremental_seals_match_single_seal_and_import(
    new_chain: Any, wallets: list[bytes], seed: int, jovian_time: int | None
) -> None:
    chain = new_chain(jovian_time=jovian_time)
    raws = mixed_transactions(chain, wallets, 60, seed)
    pieces = chain.open()
    seals = []
    for first in range(0, 60, 6):
        for raw in raws[first : first + 6]:
            pieces.append(raw)
            invalid = chain.send(0, RECIPIENT, nonce=99)
            with pytest.raises(InvalidTransaction):
                pieces.append(invalid)
        seals.append(pieces.assemble())
    for count, seal in zip(range(6, 61, 6), seals, strict=True):
        prefix = chain.open()
        for raw in raws[:count]:
            prefix.append(raw)
        assert prefix.assemble().header == seal.header
        state, receipts = execute_block(chain.spec, chain.head, chain.state, seal.block)
        assert state.root == seal.header.state_root
        assert receipts == seal.receipts
    assert len({seal.header.hash for seal in seals}) == 10
    assert chain.state.root == chain.head.state_root  # the parent's state is untouched


@pytest.mark.parametrize("sealed_between", [False, True])
def test_rollback_restores_everything(chain: Any, wallets: list[bytes], sealed_between: bool) -> None:
    raws = mixed_transactions(chain, wallets, 30, 11)
    block = chain.open()
    for raw in raws[:10]:
        block.append(raw)
    first = block.assemble()
    balances = block.new_account_balances()
    mark = block.checkpoint()
    for raw in raws[10:20]:
        block.append(raw)
        if sealed_between:
            block.assemble()
    block.rollback(mark)
    assert block.assemble().header == first.header
    assert block.new_account_balances() == balances
    for raw in raws[10:]:
        block.append(raw)
    straight = chain.open()
    for raw in raws:
        straight.append(raw)
    assert block.assemble().header == straight.assemble().header
    with pytest.raises(ValueError, match="ahead"):
        chain.open().rollback(mark)


def test_forked_blocks_are_independent(chain: Any, wallets: list[bytes]) -> None:
    raws = mixed_transactions(chain, wallets, 30, 12)
    block = chain.open()
    for raw in raws[:15]:
        block.append(raw)
    fork = block.copy()
    header = block.assemble().header
    for raw in raws[15:]:
        fork.append(raw)
    assert block.assemble().header == header
    straight = chain.open()
    for raw in raws:
        straight.append(raw)
    assert fork.assemble().header == straight.assemble().header
    assert fork.new_account_balances() == straight.new_account_balances()
    for raw in raws[15:]:
        block.append(raw)
    assert block.assemble().header == straight.assemble().header


def test_new_account_balances_cover_every_change(chain: Any, wallets: list[bytes]) -> None:
    block = chain.open()
    for raw in mixed_transactions(chain, wallets, 40, 13):
        block.append(raw)
    balances = block.new_account_balances()
    state = block.assemble().state
    assert all(state.balance(address) == balance for address, balance in balances.items())
    addresses = [*wallets, RECIPIENT, L1_FEE_VAULT]
    assert {each for each in addresses if state.account(each) != chain.state.account(each)} <= set(balances)


def test_a_failed_append_changes_nothing(chain: Any) -> None:
    block = chain.open()
    header = block.assemble().header
    bad = [
        chain.send(1, RECIPIENT, nonce=1),
        chain.send(1, RECIPIENT, nonce=0, gas_limit=20_999),
        chain.send(1, RECIPIENT, nonce=0, value=10**30),
        chain.send(1, RECIPIENT, nonce=0, chain_id=1),
    ]
    for raw in bad:
        with pytest.raises(InvalidTransaction):
            block.append(raw)
        assert block.assemble().header == header
        assert block.transaction_count == 1
    block.append(decode_transaction(chain.send(1, RECIPIENT, nonce=0)))
    execute_block(chain.spec, chain.head, chain.state, block.assemble().block)


def test_consecutive_blocks_import(chain: Any, wallets: list[bytes]) -> None:
    importer = chain.state
    for seed in range(4):
        block = chain.open()
        for raw in mixed_transactions(chain, wallets, 20, 20 + seed):
            block.append(raw)
        sealed = block.assemble()
        importer, _ = execute_block(chain.spec, chain.head, importer, sealed.block)
        assert importer.root == sealed.state.root
        chain.advance(sealed)
    assert importer.storage(HISTORY_ADDRESS, 3) == int.from_bytes(chain.head.parent_hash, "big")


def test_deadline_aborts_transaction_and_leaves_block_unchanged(chain: Any) -> None:
    from flashblocks.execution.errors import OutOfTime

    ticks = iter(range(10**9))
    block = chain.open()
    header = block.assemble().header
    endless = chain.send(1, None, data=assemble("x: @x jump"), gas_limit=30_000_000)
    with pytest.raises(OutOfTime):
        block.append(endless, deadline=50.0, clock=lambda: float(next(ticks)))
    assert block.assemble().header == header
    assert block.append(endless).status == 0


@pytest.mark.parametrize(("bits", "fits"), [(100, True), (400_000, False)])
def test_long_precompile_does_not_start_without_enough_time(chain: Any, bits: int, fits: bool) -> None:
    block = chain.open()
    before = block.assemble().header
    size = bits // 8 + 1
    data = b"".join(number.to_bytes(32, "big") for number in (32, size, 32)) + b"\xff" * (64 + size)
    raw = chain.send(1, bytes(19) + b"\x05", data=data, gas_limit=16_000_000)  # MODEXP
    if fits:
        assert block.append(raw, deadline=0.1, clock=lambda: 0.0).status == 1
        return
    with pytest.raises(OutOfTime, match="long precompile"):
        block.append(raw, deadline=0.1, clock=lambda: 0.0)
    assert block.assemble().header == before
