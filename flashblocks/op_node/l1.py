"""A simulated L1 with one block every twelve seconds, derived entirely from a seed and the genesis time.

Every op-node of a cluster computes the same L1 without communication. Only user deposits are injected. They are added
to a future L1 block, so that they reach all op-nodes before any of them uses that block.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from flashblocks.l1.headers import BLOCK_TIME_S as L1_BLOCK_TIME_S
from flashblocks.l1.headers import base_fee, beacon_root, build_header, mix_hash
from flashblocks.op_node.deposits import (
    BYTES_PER_BLOCK_MAX,
    GAS_PER_BLOCK_MAX,
    DepositRejected,
    UserDeposit,
    encode_user_deposit,
    read_user_deposit,
)
from flashblocks.op_node.references import BlockId
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import to_bytes

L1_BLOB_BASE_FEE_WEI: Final = 1
BLOCK_CACHE_SIZE: Final = 16
CHECKPOINT_INTERVAL_BLOCKS: Final = 256
"""Each hash depends on the previous one. Every this many blocks it is kept, so that any block takes at most 5 ms."""
HASH_BYTES: Final = 32
DEPOSIT_LEAD_TIME_S: Final = 4.0
"""A deposit goes into a block at least this far in the future, so that it can reach every op-node first."""
DEPOSITS_PER_BLOCK_MAX: Final = 256
DEPOSITS_TOTAL_BYTES_MAX: Final = 64 * 1024 * 1024
DEPOSIT_OVERHEAD_BYTES: Final = 1024
"""Memory used by a deposit, excluding its calldata."""


class L1Block(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of an L1 header that L2 uses. Fees are in wei."""

    number: int
    hash: bytes
    parent_hash: bytes
    timestamp: int
    base_fee: int
    blob_base_fee: int
    mix_hash: bytes
    parent_beacon_block_root: bytes

    @property
    def id(self) -> BlockId:
        """The block's number and hash."""
        return BlockId(self.number, self.hash)


class L1Origin(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The L1 block from which a forked chain continues, and the L1 fees (wei) at that block, which stay constant."""

    number: int
    hash: str
    base_fee: int
    blob_base_fee: int


def read_origin(genesis: Mapping[str, Any]) -> L1Origin | None:
    """Return the L1 origin in a forked chain's genesis file, or None if not forked. Raises msgspec.ValidationError."""
    return msgspec.convert(genesis["l1"], L1Origin) if "l1" in genesis else None


class SimulatedL1:
    """A deterministic L1 chain derived from `seed`, whose first block has `genesis_time` (Unix seconds).

    The first block is block 0, or `origin` for a forked chain. A block becomes visible `late_s` after its timestamp.
    The class has no clock; callers pass `now`.
    """

    def __init__(
        self,
        seed: bytes,
        genesis_time: int,
        block_time_s: int = L1_BLOCK_TIME_S,
        origin: L1Origin | None = None,
        late_s: float = 0.0,
    ) -> None:
        self._seed = seed
        self._block_time_s = block_time_s
        self._delay_s = late_s
        self.genesis_time = genesis_time
        self._origin = origin
        self._first_number = origin.number if origin else 0
        self._checkpoints = [to_bytes(origin.hash, 32, "l1.hash") if origin else self._child_hash(bytes(32), 0)]
        self._block_cache = BoundedDict[int, L1Block](BLOCK_CACHE_SIZE)
        self._deposits: dict[int, dict[bytes, UserDeposit]] = {}
        self._deposits_bytes = 0

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to serialize, without the caches that are recomputed on demand."""
        return {**self.__dict__, "_checkpoints": self._checkpoints[:1], "_block_cache": BoundedDict(BLOCK_CACHE_SIZE)}

    @property
    def first_block(self) -> L1Block:
        """The first L1 block, which is the origin of the L2 genesis."""
        return self.block(self._first_number)

    def block(self, number: int) -> L1Block:
        """Return block `number`, even if its timestamp is in the future."""
        block = self._block_cache.get(number)
        if block is None:
            block = self._block_cache[number] = self._build_block(number)
        return block

    def _build_block(self, number: int) -> L1Block:
        parent_hash = self._hash(number - 1) if number > self._first_number else bytes(32)
        origin = self._origin
        return L1Block(
            number=number,
            hash=self._hash(number),
            parent_hash=parent_hash,
            timestamp=self._timestamp(number),
            base_fee=base_fee(parent_hash) if origin is None else origin.base_fee,
            blob_base_fee=L1_BLOB_BASE_FEE_WEI if origin is None else origin.blob_base_fee,
            mix_hash=mix_hash(parent_hash),
            parent_beacon_block_root=beacon_root(parent_hash),
        )

    def head(self, now: float) -> L1Block:
        """Return the newest block at `now`, or the first block if `now` is earlier."""
        return self.block(self.head_number(now))

    def head_number(self, now: float) -> int:
        """Return the number of `head(now)`, without hashing anything."""
        return self.number_at(now - self._delay_s)

    def number_at(self, timestamp: float) -> int:
        """Return the number of the last block whose timestamp is at most `timestamp`, or of the first block."""
        return self._first_number + max(0, int(timestamp - self.genesis_time) // self._block_time_s)

    @property
    def hashed_number(self) -> int:
        """The highest block that the checkpoints cover. A later one takes time in proportion to its distance."""
        return self._first_number + len(self._checkpoints) * CHECKPOINT_INTERVAL_BLOCKS - 1

    def add_checkpoint(self) -> None:
        """Hash the blocks up to the next checkpoint."""
        self._hash(self.hashed_number + 1)

    def checkpoints(self) -> bytes:
        """Return the concatenated hashes of all checkpoints."""
        return b"".join(self._checkpoints)

    def restore_checkpoints(self, hashes: bytes) -> None:
        """Adopt an earlier result of `checkpoints`, unless it is shorter than ours or belongs to another L1."""
        if len(hashes) % HASH_BYTES or len(hashes) <= len(self._checkpoints) * HASH_BYTES:
            return
        self._hash(self._first_number + CHECKPOINT_INTERVAL_BLOCKS)  # a fork's first hash does not identify its L1
        if hashes.startswith(self.checkpoints()):
            self._checkpoints = [hashes[at : at + HASH_BYTES] for at in range(0, len(hashes), HASH_BYTES)]

    def deposits(self, number: int) -> tuple[UserDeposit, ...]:
        """Return the user deposits of block `number` in log index order, which is the order of their ids."""
        existing = self._deposits.get(number, {})
        return tuple(existing[deposit_id] for deposit_id in sorted(existing))

    def deposits_from(self, number: int) -> list[tuple[int, bytes, UserDeposit]]:
        """Return (block number, id, deposit) for all deposits from block `number` on, for a restarted peer."""
        return [
            (block, deposit_id, deposit)
            for block, existing in sorted(self._deposits.items())
            if block >= number
            for deposit_id, deposit in sorted(existing.items())
        ]

    def next_deposit_block(self, now: float) -> int:
        """Return the number of the first block that is at least `DEPOSIT_LEAD_TIME_S` after `now`."""
        return self.head_number(now + DEPOSIT_LEAD_TIME_S) + 1

    def first_with_deposits(self, first: int, last: int) -> int | None:
        """Return the lowest block number from `first` to `last` that has deposits, or None."""
        return min(
            (number for number, each in self._deposits.items() if each and first <= number <= last), default=None
        )

    @property
    def deposit_usage(self) -> float:
        """The used share of the memory for deposits, from 0 to 1."""
        return self._deposits_bytes / DEPOSITS_TOTAL_BYTES_MAX

    def add_deposit(self, number: int, deposit_id: bytes, deposit: UserDeposit) -> bool:
        """Add a deposit to block `number`. Return False if it is already there, so that forwarding is idempotent.

        Two op-nodes may briefly know different deposits. Only the view of the op-node that starts the L1 epoch's first
        block matters, since the others import its payload.

        Raises:
            DepositRejected: If the deposit is invalid, a limit is reached, or the id belongs to another deposit.
        """
        existing = self._deposits.get(number, {})
        if deposit_id in existing:
            if existing[deposit_id] != deposit:
                raise DepositRejected(f"L1 block {number} already has a different deposit with id {deposit_id.hex()}")
            return False
        read_user_deposit(encode_user_deposit(deposit, bytes(32), 0))
        together = [*existing.values(), deposit]
        gas = sum(each.gas for each in together)
        size_bytes = sum(len(each.data) for each in together)
        total_bytes = self._deposits_bytes + DEPOSIT_OVERHEAD_BYTES + len(deposit.data)
        is_full = len(existing) >= DEPOSITS_PER_BLOCK_MAX or gas > GAS_PER_BLOCK_MAX or size_bytes > BYTES_PER_BLOCK_MAX
        if is_full or total_bytes > DEPOSITS_TOTAL_BYTES_MAX:
            raise DepositRejected(f"deposit limit reached for L1 block {number}")
        self._deposits.setdefault(number, existing)[deposit_id] = deposit
        self._deposits_bytes = total_bytes
        return True

    def remove_deposits(self, deposit_ids: Iterable[bytes]) -> None:
        """Remove the deposits with these ids from their blocks. Unknown ids are ignored."""
        unwanted = set(deposit_ids)
        for existing in self._deposits.values():
            for deposit_id in existing.keys() & unwanted:
                self._deposits_bytes -= DEPOSIT_OVERHEAD_BYTES + len(existing.pop(deposit_id).data)

    def prune_deposits(self, last: int) -> bool:
        """Free the deposits of the blocks up to `last`. Return whether there were any."""
        pruned = [self._deposits.pop(number) for number in list(self._deposits) if number <= last]
        self._deposits_bytes -= sum(DEPOSIT_OVERHEAD_BYTES + len(one.data) for each in pruned for one in each.values())
        return any(pruned)

    def _timestamp(self, number: int) -> int:
        return self.genesis_time + (number - self._first_number) * self._block_time_s

    def _hash(self, number: int) -> bytes:
        """Return a block's hash, starting from the nearest checkpoint or cached block."""
        index = (min(number, self.hashed_number) - self._first_number) // CHECKPOINT_INTERVAL_BLOCKS
        start = self._first_number + index * CHECKPOINT_INTERVAL_BLOCKS
        cached = [(each.number, each.hash) for each in self._block_cache.values() if start < each.number <= number]
        start, block_hash = max(cached, default=(start, self._checkpoints[index]))
        for height in range(start + 1, number + 1):
            block_hash = self._child_hash(block_hash, height)
            if height > self.hashed_number:
                self._checkpoints.append(block_hash)
        return block_hash

    def _child_hash(self, parent_hash: bytes, number: int) -> bytes:
        return build_header(parent_hash, number, self._timestamp(number), self._seed).hash
