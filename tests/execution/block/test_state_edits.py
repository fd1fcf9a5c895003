"""State edits in blocks, and balances at the 256-bit limit that they make reachable."""

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import SEQUENCER_FEE_VAULT
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.state_edits import StateEdit
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.keccak import hashed_slot, keccak256
from flashblocks.execution.state.code import NO_CODE
from flashblocks.execution.state.fork_markers import FORK_ADDRESS, write_slots
from flashblocks.execution.state.journal import EDITOR_ADDRESS
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from tests.execution.conftest import Chain

ACCOUNT = b"\x77" * 20
CALLER = b"\x78" * 20
WORD_MAX = 2**256 - 1


def word(value: int) -> bytes:
    return value.to_bytes(32)


def deposit(address: bytes = ACCOUNT, **changes) -> bytes:
    edit = StateEdit(address, **changes)
    return edit.to_deposit(keccak256(repr(edit).encode()))


@pytest.fixture
def chain() -> Chain:
    chain = Chain.new()
    chain.spec = msgspec.structs.replace(chain.spec, is_dev_chain=True)
    return chain


def edited(chain: Chain, *deposits: bytes) -> OpenBlock:
    block = chain.open()
    assert all(block.append(each).status for each in deposits)
    return block


def test_an_edit_changes_only_the_named_fields(chain: Chain) -> None:
    block = edited(
        chain,
        deposit(nonce=3, balance=word(WORD_MAX), code=b"\x01", slots={word(1): word(7), word(2): word(8)}),
        deposit(code=b"\x02", slots={word(2): word(0)}),
    )
    state = block.assemble().state
    assert (state.nonce(ACCOUNT), state.balance(ACCOUNT), state.code(ACCOUNT)) == (3, WORD_MAX, b"\x02")
    assert (state.storage(ACCOUNT, 1), state.storage(ACCOUNT, 2)) == (7, 0)
    assert block.new_account_balances()[ACCOUNT] == WORD_MAX


def test_a_repeated_deposit_has_no_effect(chain: Chain) -> None:
    addition = deposit(added_balance=word(5))
    chain.advance(edited(chain, addition).assemble())
    assert edited(chain, addition).assemble().state.balance(ACCOUNT) == 5


def test_other_chains_execute_an_edit_as_an_ordinary_deposit() -> None:
    state = edited(Chain.new(), deposit(balance=word(5))).assemble().state
    assert (state.balance(ACCOUNT), state.nonce(EDITOR_ADDRESS)) == (0, 1)


def test_malformed_and_forbidden_edits_leave_the_block_valid(chain: Chain) -> None:
    block = edited(chain, deposit(nonce=2))
    root = block.assemble().state.root
    for forbidden in (deposit(nonce=1), deposit(BASE_TIME_PREDEPLOY, code=b""), deposit(FORK_ADDRESS, nonce=1)):
        assert block.append(forbidden).status == 0
    assert block.assemble().state.root == root
    for malformed in (deposit(balance=b"\x01" * 33), deposit(nonce=2**64 - 1), deposit(b"short")):
        assert block.append(malformed).gas_used > 0
    assert block.assemble().state.account(ACCOUNT) == Account(2, 0, NO_CODE, None)


def test_an_empty_account_keeps_its_storage_only_once_the_chain_has_an_edit(chain: Chain) -> None:
    block = edited(chain, deposit(slots={word(1): word(7)}))
    block.append(chain.send(0, ACCOUNT))
    assert block.assemble().state.storage(ACCOUNT, 1) == 7
    ordinary = Chain.new({ACCOUNT: Account(0, 0, NO_CODE, write_slots(None, {"a" * 64: 7}))})
    block = ordinary.open()
    block.append(ordinary.send(0, EDITOR_ADDRESS, value=1))
    block.append(ordinary.send(0, ACCOUNT))
    assert block.assemble().state.account(ACCOUNT) is None


@pytest.mark.parametrize("is_interpreted", [False, True])
@pytest.mark.parametrize("between", ["nothing", "a root", "a flashblock"])
def test_a_deleted_account_returns_without_its_storage(between: str, is_interpreted: bool) -> None:
    storage = write_slots(None, {hashed_slot(1): 7, hashed_slot(2): 8})
    chain = Chain.new({ACCOUNT: Account(0, 0, NO_CODE, storage)})
    block = chain.open()
    block.state.force_interpreter = is_interpreted
    before = block.assemble().header.hash
    start = block.checkpoint()
    assert block.state.get_storage(ACCOUNT, 1) == 7
    block.append(chain.send(0, ACCOUNT))
    if between == "a root":
        block.assemble()
    continued = block.copy() if between == "a flashblock" else block
    continued.append(chain.send(0, ACCOUNT, value=5))
    assert [continued.state.get_storage(ACCOUNT, slot) for slot in (1, 2)] == [0, 0]
    assert continued.assemble().state.account(ACCOUNT) == Account(0, 5, NO_CODE, None)
    assert continued.new_account_balances()[ACCOUNT] == 5
    block.rollback(start)
    assert [block.state.get_storage(ACCOUNT, slot) for slot in (1, 2)] == [7, 8]
    assert block.assemble().header.hash == before


PAYMENTS = {
    "call": f"push0 push0 push0 push0 callvalue 0x{ACCOUNT.hex()} 50000 call push0 sstore",
    "selfdestruct": f"0x{ACCOUNT.hex()} selfdestruct",
    "selfdestruct in creation": f"0x73{ACCOUNT.hex()}ff push0 mstore 22 10 callvalue create",
}


@pytest.mark.parametrize("code", [b"", b"\0"])
@pytest.mark.parametrize("payment", ["direct", *PAYMENTS])
def test_a_payment_to_a_full_account_fails_or_wraps_in_both_engines(chain: Chain, payment: str, code: bytes) -> None:
    edits = deposit(balance=word(WORD_MAX), code=code), deposit(CALLER, code=assemble(PAYMENTS.get(payment, "stop")))
    raw = chain.send(0, ACCOUNT if payment == "direct" else CALLER, value=9, gas_limit=200_000)
    sealed = []
    for is_interpreted in (False, True):
        block = edited(chain, *edits)
        block.state.force_interpreter = is_interpreted
        assert block.append(raw).status == (payment != "direct")
        sealed.append(block.assemble())
    assert sealed[0].receipts == sealed[1].receipts
    assert sealed[0].state.root == sealed[1].state.root
    assert {each.state.balance(ACCOUNT) for each in sealed} == {8 if "selfdestruct" in payment else WORD_MAX}


def test_full_accounts_can_pay_and_receive_fees(chain: Chain) -> None:
    sender = TEST_ACCOUNTS[0].address
    block = edited(chain, *(deposit(each, balance=word(WORD_MAX)) for each in (sender, SEQUENCER_FEE_VAULT)))
    assert block.append(chain.send(0, sender, value=10**20)).status == 1
    after = block.assemble().state
    assert chain.state.apply_diff(after.diff(chain.state)).root == after.root


def test_ether_sent_to_the_fork_address_does_not_make_a_chain_a_fork() -> None:
    chain = Chain.new()
    block = chain.open()
    block.append(chain.send(0, FORK_ADDRESS, value=1))
    after = block.assemble().state
    for state in (after, chain.state.apply_diff(after.diff(chain.state)), WorldState(after.node).detect_fork()):
        assert state.balance(ACCOUNT) == 0  # a fork would raise StateNotFetched
