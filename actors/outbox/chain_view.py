"""What an outbox needs to know about the chain. The ingress reads it from the stream, and an rpc-node has it."""

from collections.abc import Sequence
from typing import Protocol

from flashblocks.actors.links.jsonrpc.hedging import WaitListener
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.wire.lineage import Lineage


class ChainListener(Protocol):
    """Receives chain updates from the `ChainView` and gives it access to the queued transactions."""

    def get_queued(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction if it is queued, else None."""

    def on_streamed(self, epoch: int, payload_id: bytes) -> None:
        """Handle a new flashblock, before `on_preconfirmed`."""

    def on_preconfirmed(self, context: str, number: int, index: int, hashes: Sequence[bytes]) -> None:
        """Handle the transactions of a flashblock. `context` is the trace context of its frame."""

    def on_sealed(self, number: int, hashes: Sequence[bytes]) -> None:
        """Handle the transactions of a sealed block."""

    def on_rewind(self, number: int, *, clear: bool) -> None:
        """Handle a rewind of the chain to block `number`. With `clear`, it drops all transactions."""

    def on_reorg(self, number: int) -> None:
        """Handle the discovery that the sealed blocks reported after `number` are not canonical."""


class ChainView(Protocol):
    """Answers an outbox's queries, and reports the chain's updates to `listener`."""

    listener: ChainListener

    @property
    def block_parameters(self) -> BlockParameters | None:
        """The next block's parameters, or None while they are unknown."""

    @property
    def lineage(self) -> Lineage | None:
        """The rewinds that the listener's transactions reflect, or None while that is unknown."""

    @property
    def rewind_epoch(self) -> int:
        """The leader epoch of the newest rewind, or 0."""

    @property
    def era(self) -> int:
        """The era of the listener's transactions. Only a development chain's rewinds drop any."""

    def dev_chain_position(self) -> DevChainPosition | None:
        """Return what a pool must agree with, or None unless this is a development chain that has been rewound."""

    def restore(self, stored: Lineage | None) -> None:
        """Continue from the rewinds that the listener's stored transactions reflect."""

    def cached_account(self, sender: bytes) -> AccountState | None:
        """Return the sender's state if it is known without a call."""

    async def fetch_account(self, sender: bytes, on_wait: WaitListener | None = None) -> AccountState | None:
        """Return the sender's state, or None if it cannot be fetched."""

    async def get_block_parameters(self, on_wait: WaitListener | None = None) -> BlockParameters:
        """Return the next block's parameters. Raise RpcError if they cannot be fetched."""

    async def find_block_number(self, transaction: Transaction) -> int | None:
        """Return the number of the sealed block with this transaction, or None if another one used its nonce.

        Raise a `PeerError` if no sealed block is known to have used the nonce.
        """
