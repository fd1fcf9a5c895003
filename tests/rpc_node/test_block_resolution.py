"""Tests of block resolution: each number maps to one block, and no read is older than the client's receipts."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId
from flashblocks.rpc_node.block_resolution import (
    BlockPrefix,
    ReceiptWatermarks,
    Resolution,
    UseOpenBlock,
    UseSealedBlock,
    WaitForSeal,
    resolve_block,
    resolve_state,
)
from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.pending import MAX_UNCONFIRMED_BLOCKS
from tests.rpc_node.harness import HEAD, PendingHarness, flashblock
from tests.support.state_machines import state_machine_test

CLIENT_ADDRESS = "10.0.0.1"


def by_number(height: int) -> BlockId:
    return BlockId(number=height)


@pytest.mark.parametrize(
    ("name", "preconfirmed", "watermark", "block", "state"),
    [
        # The client has no receipt: `latest` is the sealed block, and the open block cannot be read by number.
        (LATEST, None, None, UseSealedBlock(7), UseSealedBlock(7)),
        (LATEST, BlockPrefix(8, 3), None, UseSealedBlock(7), UseSealedBlock(7)),
        (PENDING, None, None, UseSealedBlock(7), UseSealedBlock(7)),
        (PENDING, BlockPrefix(8, 3), None, UseOpenBlock(), UseOpenBlock()),
        (by_number(7), BlockPrefix(8, 3), None, UseSealedBlock(7), UseSealedBlock(7)),
        (by_number(8), BlockPrefix(8, 3), None, None, None),
        # The client has a receipt from the open block: state at `latest` is served at once, the block after the seal.
        (LATEST, BlockPrefix(8, 3), BlockPrefix(8, 2), WaitForSeal(8), UseOpenBlock()),
        (PENDING, BlockPrefix(8, 3), BlockPrefix(8, 2), UseOpenBlock(), UseOpenBlock()),
        (by_number(8), BlockPrefix(8, 3), BlockPrefix(8, 2), WaitForSeal(8), WaitForSeal(8)),
        (by_number(9), BlockPrefix(8, 3), BlockPrefix(8, 2), None, None),
        # The open block is being re-executed or is absent: wait instead of serving something older.
        (LATEST, BlockPrefix(8, 1), BlockPrefix(8, 2), WaitForSeal(8), WaitForSeal(8)),
        (PENDING, BlockPrefix(8, 1), BlockPrefix(8, 2), WaitForSeal(8), WaitForSeal(8)),
        (PENDING, None, BlockPrefix(8, 2), WaitForSeal(8), WaitForSeal(8)),
        # The receipt's block has since been sealed.
        (LATEST, None, BlockPrefix(7, 2), UseSealedBlock(7), UseSealedBlock(7)),
        (LATEST, BlockPrefix(8, 1), BlockPrefix(7, 2), UseSealedBlock(7), UseSealedBlock(7)),
    ],
)
def test_resolves_block_and_state(
    name: BlockId, preconfirmed: BlockPrefix | None, watermark: BlockPrefix | None, block: Resolution, state: Resolution
) -> None:
    assert resolve_block(name, 7, preconfirmed, watermark) == block
    assert resolve_state(name, 7, preconfirmed, watermark) == state


def test_watermark_only_advances_and_is_cleared_by_seal() -> None:
    watermarks = ReceiptWatermarks(clients_max=2)
    watermarks.advance("a", BlockPrefix(8, 5))
    watermarks.advance("a", BlockPrefix(8, 2))
    assert watermarks.get("a") == BlockPrefix(8, 5)
    watermarks.advance("b", BlockPrefix(9, 1))
    watermarks.on_sealed(8)
    assert (watermarks.get("a"), watermarks.get("b")) == (None, BlockPrefix(9, 1))
    watermarks.advance("c", BlockPrefix(9, 1))
    watermarks.advance("d", BlockPrefix(9, 1))
    assert (watermarks.get("b"), watermarks.get("d")) == (None, BlockPrefix(9, 1))
    watermarks.clear()
    assert watermarks.get("d") is None


class ClientModel(RuleBasedStateMachine):
    """One client against the real state machine and a valid stream. Numbers model blocks; prefixes model states."""

    def __init__(self) -> None:
        super().__init__()
        self.harness = PendingHarness()
        self.watermarks = ReceiptWatermarks()
        self.epoch = 7
        self.next = (HEAD.number + 1, 0)
        self.parent = HEAD.hash
        self.last_hash = HEAD.hash
        self.hashes = {HEAD.number: HEAD.hash}  # block hash returned for each number
        self.latest = self.pending = BlockPrefix(HEAD.number, 0)  # newest prefixes returned so far
        self.waiting_requests: list[tuple[BlockId, BlockPrefix]] = []  # block requests that wait for a seal

    # Chain rules

    @rule()
    def append_flashblock(self) -> None:
        height, index = self.next
        arrival = flashblock(height, index, parent=self.parent, epoch=self.epoch)
        self.harness.stream(arrival)
        self.next = (height, index + 1)
        self.last_hash = arrival.block_hash

    @precondition(lambda self: self.next[1] > 0 and self.next[0] <= HEAD.number + MAX_UNCONFIRMED_BLOCKS)
    @rule()
    def seal_block(self) -> None:
        """No execution client confirms a block here, so the node follows the stream only up to its limit."""
        height, _ = self.next
        block = BlockRef(height, self.last_hash)
        self.harness.execute_actions(self.harness.machine.on_sealed(self.harness.now, block))
        assert self.harness.machine.head == block
        self.parent = self.last_hash
        self.next = (height + 1, 0)
        self.watermarks.on_sealed(height)
        waiting = self.waiting_requests
        self.waiting_requests = []
        for name, before in waiting:
            self.request_block(name, before)

    @rule(seconds=st.sampled_from([0.1, 0.7, 30.0]))
    def pause_stream(self, seconds: float) -> None:
        self.harness.wait(seconds)

    @rule()
    def change_leader(self) -> None:
        """Start a new epoch that republishes the committed part of the open block and continues it."""
        self.epoch += 1
        height, end = self.next
        self.harness.stream(*(flashblock(height, i, parent=self.parent, epoch=self.epoch) for i in range(end)))

    # Client rules

    @property
    def preconfirmed(self) -> BlockPrefix | None:
        opened = self.harness.machine.open_block
        return (
            BlockPrefix(opened.number, len(opened.transactions)) if opened is not None and opened.next_index else None
        )

    @precondition(lambda self: self.preconfirmed is not None)
    @rule(data=st.data())
    def get_receipt(self, data: st.DataObject) -> None:
        assert self.preconfirmed is not None
        self.watermarks.advance(
            CLIENT_ADDRESS,
            BlockPrefix(self.preconfirmed.number, data.draw(st.integers(1, self.preconfirmed.transactions))),
        )

    @rule()
    def request_latest_block(self) -> None:
        self.request_block(LATEST, self.newest_known())

    @rule(above=st.integers(-2, 3))
    def request_block_by_number(self, above: int) -> None:
        self.request_block(by_number(max(HEAD.number, self.harness.machine.head.number + above)), self.newest_known())

    @rule(name=st.sampled_from([LATEST, PENDING]))
    def request_state(self, name: BlockId) -> None:
        """Check that a state read never waits and is never older than anything the client has seen."""
        known = self.newest_known()
        head = self.harness.machine.head.number
        resolution = resolve_state(name, head, self.preconfirmed, self.watermarks.get(CLIENT_ADDRESS))
        assert not isinstance(resolution, WaitForSeal)
        assert resolution is not None
        prefix = self.prefix_of(resolution)
        assert prefix >= (max(known, self.pending) if name == PENDING else known)
        self.pending = max(self.pending, prefix)
        if name == LATEST:
            self.latest = prefix

    def newest_known(self) -> BlockPrefix:
        return max(self.latest, self.watermarks.get(CLIENT_ADDRESS) or self.latest)

    def prefix_of(self, resolution: Resolution) -> BlockPrefix:
        if isinstance(resolution, UseSealedBlock):
            return BlockPrefix(resolution.number, 1_000)  # the entire block
        assert self.preconfirmed is not None
        return self.preconfirmed

    def request_block(self, name: BlockId, known: BlockPrefix) -> None:
        head = self.harness.machine.head.number
        watermark = self.watermarks.get(CLIENT_ADDRESS)
        resolution = resolve_block(name, head, self.preconfirmed, watermark)
        if isinstance(resolution, WaitForSeal):
            assert watermark is not None, "only a client with a receipt waits"
            assert resolution.number == watermark.number == head + 1, "a request waits only for the next block"
            self.waiting_requests.append((name, known))
        elif name == LATEST:
            assert resolution == UseSealedBlock(head)
            assert resolution == resolve_state(LATEST, head, self.preconfirmed, watermark), (
                "the state at latest belongs to the same block"
            )
            assert self.prefix_of(resolution) >= known
            self.latest = max(self.latest, self.prefix_of(resolution))
        elif resolution is None:
            assert name.number is not None
            assert name.number > head
        if isinstance(resolution, UseSealedBlock):
            found = self.harness.machine.canonical_hash(resolution.number)
            if found is not None:
                assert self.hashes.setdefault(resolution.number, found) == found, "a number maps to one block"

    @invariant()
    def no_request_waits_for_a_sealed_block(self) -> None:
        watermark = self.watermarks.get(CLIENT_ADDRESS)
        assert not self.waiting_requests or (
            watermark is not None and watermark.number == self.harness.machine.head.number + 1
        )


test_client_model = state_machine_test(ClientModel, examples=80, steps=40)
