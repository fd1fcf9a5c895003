"""An open block's state together with its block environment: everything that an opcode can read."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from flashblocks.execution.chain_spec import ChainSpec, Rules
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.state.journal import Journal
from flashblocks.execution.state.world import WorldState

BLOCK_HASH_WINDOW_BLOCKS = 256
HISTORY_ADDRESS = bytes.fromhex("0000f90827f1c53a10cb7a02335b175320002935")
HISTORY_RING = 8_191
BLOB_BASE_FEE = 1  # wei; OP blocks carry no blobs, so the excess blob gas is always 0 (EIP-4844)

BlockHashes = Callable[[int], bytes | None] | Mapping[int, bytes]
"""The hashes available to BLOCKHASH by block number, as a mapping or function. For None, BLOCKHASH gives zero.

The parent hash always comes from the header. A caller that executes blocks supplies the other 255 ancestors.
"""


class Environment(msgspec.Struct, frozen=True):
    """The block values that a contract can read."""

    chain_id: int
    number: int
    timestamp: int
    fee_recipient: bytes
    gas_limit: int
    base_fee: int  # wei
    prev_randao: bytes
    rules: Rules
    block_hash: Callable[[int], bytes | None]

    @staticmethod
    def from_header(spec: ChainSpec, header: Header, block_hashes: BlockHashes | None) -> Environment:
        """Return the environment of the block that `header` describes."""
        return Environment(
            spec.chain_id,
            header.number,
            header.timestamp,
            header.fee_recipient,
            header.gas_limit,
            header.base_fee_per_gas,
            header.prev_randao,
            spec.rules(header.timestamp),
            ancestor_lookup(header.number, header.parent_hash, block_hashes),
        )


def ancestor_lookup(number: int, parent_hash: bytes, hashes: BlockHashes | None) -> Callable[[int], bytes | None]:
    """Return the BLOCKHASH lookup for block `number`. It covers only the 256 preceding blocks, always the parent."""
    known = (lambda wanted: None) if hashes is None else hashes if callable(hashes) else hashes.get

    def block_hash(wanted: int) -> bytes | None:
        if not number - BLOCK_HASH_WINDOW_BLOCKS <= wanted < number or wanted < 0:
            return None
        return parent_hash if wanted == number - 1 else known(wanted)

    return block_hash


class BlockState(Journal):
    """A journal that also exposes the block environment, under the attribute names that py-evm's opcodes read."""

    def __init__(self, base: WorldState, environment: Environment) -> None:
        super().__init__(base)
        self.environment = environment
        self.execution_context = environment  # py-evm reads `execution_context.chain_id`
        self.coinbase = environment.fee_recipient
        self.timestamp = environment.timestamp
        self.block_number = environment.number
        self.mix_hash = environment.prev_randao
        self.gas_limit = environment.gas_limit
        self.base_fee = environment.base_fee
        self.blob_base_fee = BLOB_BASE_FEE
        self.deadline: float | None = None
        self.clock: Callable[[], float] | None = None
        self.force_interpreter = False  # use py-evm even if revm is available
        self.logs_transfers = False  # record ether transfers as synthetic logs (eth_simulateV1)
        self.frame_classes: Mapping[str, Any] | None = None  # frame classes by fork name, to override the defaults
        self.tracer: Any = None  # receives the events of traced frames
        self.last_revm_result: bytes | None = None  # encoded result of the last call
        self.precomputed_result: bytes | None = None  # another node's encoded revm result for the next call

    def check_deadline(self) -> None:
        """Abort the whole transaction with OutOfTime if the caller's deadline has passed."""
        if self.deadline is not None and self.clock is not None and self.clock() >= self.deadline:
            raise OutOfTime("execution deadline passed")

    def get_ancestor_hash(self, number: int) -> bytes:
        """Return a block hash for BLOCKHASH, or empty bytes if it is unavailable (py-evm pushes zero)."""
        found = self.environment.block_hash(number)
        oldest = max(0, self.block_number - BLOCK_HASH_WINDOW_BLOCKS)
        if found is None and self.base.is_forked and oldest <= number < self.block_number:
            # The block precedes the fork point, so read its hash from the EIP-2935 history contract.
            stored = self.get_storage(HISTORY_ADDRESS, number % HISTORY_RING)
            return stored.to_bytes(32, "big") if stored else b""
        return found or b""

    def copy(
        self, change: Callable[[WorldState], WorldState] | None = None, touched: Iterable[bytes] = ()
    ) -> BlockState:
        """Return an independent copy of this state, transformed by `change`.

        The accounts in `touched` also count as written in the copy.
        """
        world = self.world_state()
        other = BlockState(world if change is None else change(world), self.environment)
        other.force_interpreter = self.force_interpreter
        other._touched_before = frozenset(self.touched_addresses().union(touched))
        if change is None:
            other._balances_before = self.touched_balances()
        return other
