"""Which of an rpc-node's blocks only a committed rewind may discard.

Groups that have lost their data build another history, and announce no rewind. Neither does a quorum that outvotes an
override, nor upstream's conductor, and the node must follow those two. A block is therefore protected only once a
stream with epochs has announced it, and more execution clients than one group has have reported it. An override's
blocks never leave its group.
"""

from collections.abc import Callable, Collection

from flashblocks.rpc_node.events import BlockRef
from flashblocks.wire.frames import SealedFrame

CLIENTS_PER_GROUP = 2


class ProtectedBlocks:
    """The blocks of the local chain up to `number`, and the execution clients whose chains contradict them.

    Args:
        local_hash: Returns the hash of the local chain's block with a number, or None if it has none.
    """

    def __init__(self, number: int, local_hash: Callable[[int], bytes | None]) -> None:
        self.number = number
        self.contradicting: set[str] = set()
        self._local_hash = local_hash
        self._agreed: dict[str, BlockRef] = {}  # each client's last head that was on the local chain

    def on_client_head(
        self, client: str, head: BlockRef, committed: SealedFrame | None, clients: Collection[str]
    ) -> None:
        """Record the head of one of `clients`, while the stream's newest announcement is `committed`."""
        self.compare(client, head)
        if self._is_local(head):
            self._agreed[client] = head
        if (
            committed is None
            or not committed.epoch
            or not self._is_local(BlockRef(committed.number, committed.block_hash))
        ):
            return
        heads = [each for each in map(self._agreed.get, clients) if each is not None and self._is_local(each)]
        needed = min(CLIENTS_PER_GROUP + 1, len(clients))
        if len(heads) >= needed > 0:
            replicated = sorted(each.number for each in heads)[-needed]
            self.number = max(self.number, min(replicated, committed.number))

    def on_rewind(self, number: int) -> None:
        """Release the blocks above the target of a committed rewind."""
        if number < self.number:
            self.number = number
            self.contradicting.clear()

    def compare(self, client: str, block: BlockRef) -> bool:
        """Record a block of a client's chain, and return whether it would replace a protected one."""
        local = self._local_hash(block.number)
        if block.number <= self.number and local not in (None, block.hash):
            self.contradicting.add(client)
            return True
        if block.number >= self.number and local == block.hash:
            self.contradicting.discard(client)
        return False

    def is_contradicted(self, clients: Collection[str]) -> bool:
        """Return whether most of `clients` are on another history."""
        return 2 * len(self.contradicting.intersection(clients)) > len(clients)

    def _is_local(self, block: BlockRef) -> bool:
        return self._local_hash(block.number) == block.hash
