"""eth_createAccessList: find the accounts and slots that a call accesses (EIP-2930)."""

from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.execution.block.transact import precompile_addresses
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode, minimal_bytes
from flashblocks.execution.primitives.transaction import AccessList
from flashblocks.execution.rpc.calls import Overrides, call
from flashblocks.execution.state.block_state import BlockHashes, BlockState, Environment
from flashblocks.execution.state.world import WorldState

ROUNDS_MAX = 16  # a list changes gas costs, so a call that inspects its gas may then access other state


class CreatedAccessList(msgspec.Struct, frozen=True):
    """The access list, the gas that the call uses with it, and the call's error, if any."""

    access_list: AccessList
    gas_used: int
    error: str | None


class _RecordingWarmSet(set[Any]):
    """A warm set that records every entry ever added, in order, including those of reverted frames."""

    def __init__(self, initial: frozenset[bytes]) -> None:
        super().__init__(initial)
        self.touched: dict[Any, None] = {}

    def add(self, entry: Any) -> None:
        super().add(entry)
        self.touched[entry] = None

    def __setitem__(self, entry: Any, _: None) -> None:
        """Remove an entry. The journal undoes writes by item assignment unless the container is a plain set."""
        self.discard(entry)


class _AccessRecordingState(BlockState):
    """A block state that records all accessed addresses and slots."""

    def begin_transaction(self, warm: frozenset[bytes]) -> None:
        super().begin_transaction(warm)
        self.warm = self.recorded = _RecordingWarmSet(warm)
        self.force_interpreter = True  # only the interpreter reports accesses to this set


def create_access_list(
    spec: ChainSpec,
    header: Header,
    state: WorldState,
    *,
    sender: bytes = bytes(20),
    to: bytes | None = None,
    access_list: AccessList = (),
    overrides: Overrides | None = None,
    block_hashes: BlockHashes | None = None,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
    **message: Any,
) -> CreatedAccessList:
    """Run a call (arguments as for `calls.call`) repeatedly until its access list stops changing.

    As in geth, the sender, recipient and precompiles are listed only if their slots are accessed, because they are warm
    anyway. Raises the same errors as `call`.
    """
    recipient = to if to is not None else _creation_address(sender, state)
    excluded = precompile_addresses(spec.rules(header.timestamp)) | {sender, recipient}
    for _ in range(ROUNDS_MAX):
        recorders: list[_AccessRecordingState] = []

        def journal(
            base: WorldState, environment: Environment, created: list[_AccessRecordingState] = recorders
        ) -> BlockState:
            created.append(_AccessRecordingState(base, environment))
            return created[0]

        result = call(
            spec,
            header,
            state,
            sender=sender,
            to=to,
            access_list=access_list,
            overrides=overrides,
            block_hashes=block_hashes,
            deadline=deadline,
            clock=clock,
            journal=journal,
            **message,
        )
        found = _to_access_list(recorders[0].recorded.touched, excluded)
        if found == access_list:
            break
        access_list = found
    return CreatedAccessList(access_list, result.gas_used, result.error)


def _to_access_list(touched: dict[Any, None], excluded: frozenset[bytes]) -> AccessList:
    """Group the accessed entries into an access list, sorted by address and by slot."""
    slots: dict[bytes, list[int]] = {}
    for entry in touched:
        if isinstance(entry, tuple):
            slots.setdefault(entry[0], []).append(entry[1])
        elif entry not in excluded:
            slots.setdefault(entry, [])
    return tuple((address, tuple(sorted(slots[address]))) for address in sorted(slots))


def _creation_address(sender: bytes, state: WorldState) -> bytes:
    return keccak256(encode([sender, minimal_bytes(state.nonce(sender))]))[12:]
