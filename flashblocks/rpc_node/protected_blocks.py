"""Which of an rpc-node's blocks only a committed rewind may discard.

Groups that have lost their data build another history, and announce no rewind. Neither does a quorum that outvotes an
override, nor upstream's conductor, and the node must follow those two. A block is therefore protected only once a
stream with epochs has announced it, and more execution clients than one group has have reported it. An override's
blocks never leave its group.

An override of a group that was behind replaces protected blocks too. Unlike groups that have lost their data, that
group never had them, and still has every block that it has reported.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from flashblocks.rpc_node.events import BlockRef
from flashblocks.wire.frames import SealedFrame

CLIENTS_PER_GROUP = 2


class ClientChain(NamedTuple):
    """An execution client's head, and its blocks at the heights of `ProtectedBlocks.heights_to_compare`."""

    head: BlockRef
    committed: BlockRef | None
    protected: BlockRef | None
    agreed: BlockRef | None


class ProtectedBlocks:
    """The blocks of the local chain up to `number`, and the execution clients whose chains contradict them.

    Args:
        local_hash: Returns the hash of the local chain's block with a number, or None if it has none.
        is_stored: Returns whether the node has the block with a hash, on any branch.
    """

    def __init__(
        self,
        number: int,
        local_hash: Callable[[int], bytes | None],
        is_stored: Callable[[bytes], bool] = lambda block_hash: False,
    ) -> None:
        self.number = number
        self.contradicting: set[str] = set()
        self._local_hash = local_hash
        self._is_stored = is_stored
        self._rewinding: set[str] = set()  # the clients whose heads are on a branch that the node has left
        self._agreed: dict[str, BlockRef] = {}  # each client's highest head on the local chain
        self._streamed: set[str] = set()  # the clients that had the stream's head at the last comparison

    def on_client_head(
        self, client: str, head: BlockRef, committed: SealedFrame | None, clients: Collection[str]
    ) -> None:
        """Record the head of one of `clients`, while the stream's newest announcement is `committed`."""
        self.compare(client, head)
        if not self._is_local(head) and self._is_stored(head.hash):
            self._rewinding.add(client)
        else:
            self._rewinding.discard(client)
        agreed = self._agreed.get(client)
        if self._is_local(head) and (agreed is None or head.number > agreed.number or not self._is_local(agreed)):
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

    def heights_to_compare(self, client: str, committed: BlockRef) -> tuple[int, int, int]:
        """Return the numbers of the blocks in a client's `ClientChain`."""
        return committed.number, self.number, self._agreed.get(client, committed).number

    def on_client_chains(self, chains: Mapping[str, ClientChain], committed: BlockRef) -> None:
        """Compare all clients that respond, and release the blocks that an override has replaced.

        Args:
            committed: The stream's head.
        """
        for client, chain in chains.items():
            if chain.protected is not None:
                self.compare(client, chain.protected)
        others = (chain for client, chain in chains.items() if client not in self.contradicting)
        is_continued = any(each.head.number + 1 >= committed.number for each in others)
        self._streamed = set() if is_continued else {each for each in chains if chains[each].committed == committed}
        agreed = ((self._agreed.get(each), chains[each].agreed) for each in self._streamed)
        kept = [before.number for before, now in agreed if before is not None and before == now]
        is_one_group = len(self.contradicting.intersection(chains)) <= CLIENTS_PER_GROUP
        if is_one_group and 0 < len(self._streamed) == len(kept):
            self.on_rewind(min(kept))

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
        """Return whether most of `clients` are on another history, and have not merely yet to follow a rewind."""
        return 2 * len(self.contradicting.intersection(clients) - self._rewinding) > len(clients)

    @property
    def is_contradicted_by_stream(self) -> bool:
        """Whether the stream is on another history, and no client continues the local one."""
        return not self._streamed.isdisjoint(self.contradicting)

    def _is_local(self, block: BlockRef) -> bool:
        return self._local_hash(block.number) == block.hash
