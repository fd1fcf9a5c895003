"""Which accounts and slots a message touches: what eth_createAccessList answers (EIP-2930)."""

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

ROUNDS_MAX = 16  # a list changes what the message costs, so a message that looks at its gas may touch other things


class CreatedAccessList(msgspec.Struct, frozen=True):
    """The list, the gas the message uses with it, and why the message failed, if it did."""

    access_list: AccessList
    gas_used: int
    error: str | None


class _RecordingWarmSet(set[Any]):
    """A warm set that remembers in order what was ever added, also by frames that were undone."""

    def __init__(self, initial: frozenset[bytes]) -> None:
        super().__init__(initial)
        self.touched: dict[Any, None] = {}

    def add(self, entry: Any) -> None:
        super().add(entry)
        self.touched[entry] = None

    def __setitem__(self, entry: Any, _: None) -> None:
        """How the journal undoes a write to what is not a plain set."""
        self.discard(entry)


class _AccessRecordingState(BlockState):
    """A block state that keeps such a set."""

    def begin_transaction(self, warm: frozenset[bytes]) -> None:
        super().begin_transaction(warm)
        self.warm = self.recorded = _RecordingWarmSet(warm)
        self.force_interpreter = True  # whose instructions tell this set what they touch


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
    """Run a message (arguments as for `calls.call`) until the list of what it touches does not change any more.

    As in geth, sender, callee and precompiles are named only with slots, as they are warm anyway. Raises what `call`
    raises.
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
    """Addresses in the order of their bytes, each with its slots in order."""
    slots: dict[bytes, list[int]] = {}
    for entry in touched:
        if isinstance(entry, tuple):
            slots.setdefault(entry[0], []).append(entry[1])
        elif entry not in excluded:
            slots.setdefault(entry, [])
    return tuple((address, tuple(sorted(slots[address]))) for address in sorted(slots))


def _creation_address(sender: bytes, state: WorldState) -> bytes:
    return keccak256(encode([sender, minimal_bytes(state.nonce(sender))]))[12:]
