"""The deposit with which a development chain sets an account's balance, nonce, code or storage.

It runs no code and uses no gas. Its source hash is recorded in the storage of `EDITOR_ADDRESS`, so a deposit that is
included a second time, by an op-node that restarted and forgot it, changes nothing.
"""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from flashblocks.execution.block.base_time import IMPLEMENTATION
from flashblocks.execution.block.system_calls import BEACON_ROOTS_ADDRESS, HISTORY_CODE
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.primitives.transaction import (
    Transaction,
    decode_transaction,
    encode_deposit,
    intrinsic_and_floor_gas,
)
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.fork_markers import FORK_ADDRESS
from flashblocks.execution.state.journal import BALANCE_END, EDITOR_ADDRESS
from flashblocks.execution.state.world import ABSENT_ACCOUNT, Account, WorldState
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from flashblocks.wire.flashblock_json import DEPOSIT_TYPE

NONCE_MAX: Final = (1 << 63) - 1
"""Far from 2^64, because deposits raise a nonce without a check."""
_RESERVED = (EDITOR_ADDRESS, FORK_ADDRESS)
_CALLED_BY_EVERY_BLOCK = (BASE_TIME_PREDEPLOY, IMPLEMENTATION, BEACON_ROOTS_ADDRESS, HISTORY_ADDRESS)

Word = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class StateEdit(msgspec.Struct, frozen=True, omit_defaults=True):
    """Changes to one account; None leaves a field as it is. Amounts, slots and values are big-endian words."""

    address: Annotated[bytes, msgspec.Meta(min_length=20, max_length=20)]
    balance: Word | None = None
    added_balance: Word | None = None
    nonce: Annotated[int, msgspec.Meta(ge=0, le=NONCE_MAX)] | None = None
    code: bytes | None = None
    slots: dict[Word, Word] = {}

    def check_address(self) -> None:
        """Raise InvalidTransaction if the edit could make later blocks invalid."""
        if self.address in _RESERVED:
            raise InvalidTransaction(f"0x{self.address.hex()} is reserved for the chain's own use")
        # OpenZeppelin's tests install and remove the EIP-2935 contract, and a block is valid with or without it.
        keeps_code = self.code is None or (self.address == HISTORY_ADDRESS and self.code in (HISTORY_CODE, b""))
        if self.address in _CALLED_BY_EVERY_BLOCK and (not keeps_code or self.slots):
            raise InvalidTransaction(f"every block depends on the code and storage of 0x{self.address.hex()}")

    def to_deposit(self, salt: bytes) -> bytes:
        """Encode the deposit that applies the edit. `salt` is 32 unique bytes."""
        data = msgspec.msgpack.encode(self)
        gas = max(intrinsic_and_floor_gas(data, False, (), 0))
        return encode_deposit(
            source_hash=salt, sender=EDITOR_ADDRESS, to=EDITOR_ADDRESS, mint=0, value=0, gas_limit=gas, data=data
        )


def read_state_edit(deposit: Transaction) -> StateEdit | None:
    """Return the edit that a deposit carries, or None for an ordinary deposit, as which a malformed edit counts."""
    if deposit.sender != EDITOR_ADDRESS:
        return None
    try:
        return msgspec.msgpack.decode(deposit.data, type=StateEdit)
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return None


def state_edits_in(transactions: Iterable[bytes]) -> list[StateEdit]:
    """Return the edits among a valid block's raw transactions."""
    deposits = (decode_transaction(raw) for raw in transactions if raw[0] == DEPOSIT_TYPE and EDITOR_ADDRESS in raw)
    return [edit for edit in map(read_state_edit, deposits) if edit is not None]


def apply_state_edit(state: WorldState, edit: StateEdit, salt: bytes) -> WorldState:
    """Return the state after the edit, or `state` itself if the edit with this salt was applied before.

    Raises:
        InvalidTransaction: If the edit is not allowed.
        StateNotFetched: If a fork has not imported the account.
    """
    editor = state.stored_account(EDITOR_ADDRESS) or ABSENT_ACCOUNT
    salt_key = hashed_slot(int.from_bytes(salt))
    if state.has_slot(editor, salt_key):
        return state
    edit.check_address()
    old = state.account(edit.address) or ABSENT_ACCOUNT
    if edit.nonce is not None and edit.nonce < old.nonce:
        raise InvalidTransaction("a nonce cannot be lowered")
    balance = old.balance if edit.balance is None else int.from_bytes(edit.balance)
    slots = {hashed_slot(int.from_bytes(slot)): int.from_bytes(value) for slot, value in edit.slots.items()}
    new = Account(
        old.nonce if edit.nonce is None else edit.nonce,
        min(balance + int.from_bytes(edit.added_balance or b""), BALANCE_END - 1),
        old.code if edit.code is None else Code.from_bytes(edit.code),
        state.write_slots(old.storage, slots) if slots else old.storage,
    )
    return state.with_accounts(
        {
            hashed_address(edit.address): None if new == ABSENT_ACCOUNT else new,
            hashed_address(EDITOR_ADDRESS): editor.with_storage(state.write_slots(editor.storage, {salt_key: 1})),
        }
    )
