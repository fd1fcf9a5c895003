"""Tests of the commands built from payloads, and of committing the blocks built under a leader override."""

import msgspec
import pytest

from flashblocks.conductor.actions import AdoptBlocksAction, FetchBlockAction, ProposeAction
from flashblocks.conductor.adoption import (
    ADOPTED_WITH_FLASHBLOCKS_MAX,
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_PROPOSALS_MAX,
    BlockAdopter,
)
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import BlockFetchedEvent, ProposalResultEvent, RaftStatus
from flashblocks.conductor.proposals import append_command, appended_frame, new_block_timestamp, seal_command
from flashblocks.conductor.publishing import open_block_frames
from flashblocks.conductor.successors import PeerReports
from flashblocks.replicated_state.commands import (
    ENTRY_SIZE_BYTES_MAX,
    TRACE_CONTEXT_CHARACTERS_MAX,
    Accepted,
    Claim,
    FlashblockAppended,
    Seal,
    SealWithPayload,
)
from flashblocks.replicated_state.standalone import (
    StandaloneChain,
    StandaloneStateMachine,
    append_commands_for,
    seal_command_for,
)
from flashblocks.replicated_state.state import SEALED_BLOCKS_MAX
from flashblocks.wire.engine import Envelope, envelope_to_bytes
from flashblocks.wire.flashblock import body_digest
from tests.conductor.chain_builder import GENESIS, NODE, ChainBuilder, flashblock


def chain_with_open_block() -> ChainBuilder:
    chain = ChainBuilder(epoch=3)
    chain.add_blocks(1)
    chain.add_flashblocks(2)
    return chain


def test_frame_round_trips_through_state_machine() -> None:
    chain = chain_with_open_block()
    frame = open_block_frames(chain.state_machine.state)[1]
    chain = ChainBuilder(epoch=3)
    chain.add_blocks(1)
    chain.add_flashblocks(1)
    result, changes = chain.state_machine.apply(append_command(3, NODE, frame))
    assert isinstance(result, Accepted)
    assert [appended_frame(change) for change in changes if isinstance(change, FlashblockAppended)] == [frame]


def test_oversized_trace_context_is_omitted() -> None:
    frame = open_block_frames(chain_with_open_block().state_machine.state)[1]
    longest = "x" * TRACE_CONTEXT_CHARACTERS_MAX
    for given, kept in ((longest, longest), (longest + "x", "")):
        assert append_command(3, NODE, msgspec.structs.replace(frame, traceparent=given)).traceparent == kept


def test_open_block_payload_is_sealed_by_reference() -> None:
    chain = chain_with_open_block()
    block = chain.state_machine.open_block
    assert seal_command(chain.state_machine.state, 3, NODE, chain.envelopes[2]) == Seal(
        3, NODE, 2, block.payload_id, 1, block.block_hash
    )


@pytest.mark.parametrize("change", [{"state_root": b"\x66" * 32}, {"transactions": ()}, {"block_hash": b"\x66" * 32}])
def test_payload_differing_from_open_block_has_no_seal_command(change: dict) -> None:
    chain = chain_with_open_block()
    right = chain.envelopes[2]
    wrong = Envelope(right.parent_beacon_block_root, msgspec.structs.replace(right.payload, **change))
    assert seal_command(chain.state_machine.state, 3, NODE, wrong) is None


def test_block_without_flashblocks_is_sealed_with_payload() -> None:
    chain = ChainBuilder(epoch=3)
    chain.add_fallback_block()
    envelope = chain.envelopes[1]
    chain = ChainBuilder(epoch=3)
    command = seal_command(chain.state_machine.state, 3, NODE, envelope)
    assert isinstance(command, SealWithPayload)
    assert (command.number, command.parent_hash, command.payload) == (1, GENESIS, envelope_to_bytes(envelope))


def adopt(quorum: ChainBuilder, head: tuple[int, bytes], envelopes, standalone=None, in_flight=None) -> bool:
    """Let node b claim epoch 9 and adopt blocks. Its execution client has `envelopes`.

    `in_flight` gets the uncommitted commands after each step.
    """
    in_flight = [] if in_flight is None else in_flight
    machine = quorum.state_machine
    machine.apply(Claim(9, "b"))

    def status() -> RaftStatus:
        return RaftStatus(replicated_state=machine.state, is_raft_leader=True, epoch_min=10)

    context = StepContext("b", PeerReports([]), status())
    adopter = BlockAdopter(context)
    result = adopter.start(AdoptBlocksAction(9, *head), standalone)
    requests = []
    while result is None:
        requests += [each for each in context.actions if isinstance(each, FetchBlockAction | ProposeAction)]
        in_flight.append([each.command for each in requests if isinstance(each, ProposeAction)])
        request = requests.pop(0)
        if isinstance(request, FetchBlockAction):
            envelope = envelopes.get(request.number)
            event = BlockFetchedEvent(request, envelope and envelope_to_bytes(envelope))
        else:
            event = ProposalResultEvent(request, machine.apply(request.command)[0])
        context.start_step(status(), 0.0, lambda: 0.0)
        result = adopter.on_result(event)
    return result.ok


def test_block_of_the_client_is_not_adopted_in_place_of_another_head_of_the_op_node() -> None:
    source = ChainBuilder(epoch=3)
    source.add_fallback_block()
    quorum = ChainBuilder(epoch=3)
    assert not adopt(quorum, (1, b"\x66" * 32), source.envelopes)
    assert quorum.state_machine.state.head_number == 0
    assert adopt(quorum, source.state_machine.head, source.envelopes)


def test_readmission_reproduces_standalone_chain() -> None:
    blocks = ADOPTED_WITH_FLASHBLOCKS_MAX + 5
    quorum = chain_with_open_block()
    source = chain_with_open_block()
    standalone = StandaloneStateMachine(quorum.state_machine.state, [], "b")
    source.add_blocks(blocks)
    source.add_fallback_block()
    source.add_flashblocks(3)
    for block in source.state_machine.state.sealed_blocks[1:]:
        for command in (
            [*append_commands_for(block, 3, NODE), seal_command_for(block, 3, NODE)]
            if not block.fallback
            else [payload_seal_for(block)]
        ):
            assert isinstance(standalone.apply(command)[0], Accepted), command
    for command in append_commands_for(source.state_machine.open_block, 3, NODE):
        standalone.apply(command)
    assert standalone.state.head == source.state_machine.head

    assert adopt(quorum, standalone.state.head, {}, standalone.chain), "retained blocks are not fetched"
    quorum.state_machine.check_invariants()
    assert quorum.state_machine.head == source.state_machine.head
    assert quorum.state_machine.open_block.block_hash == source.state_machine.open_block.block_hash
    by_flashblocks = [block.number for block in quorum.state_machine.state.sealed_blocks if not block.fallback]
    last = source.state_machine.head[0]
    assert by_flashblocks == [1, 2, *range(last - ADOPTED_WITH_FLASHBLOCKS_MAX + 1, last)]


def payload_seal_for(block) -> SealWithPayload:
    return SealWithPayload(3, NODE, block.number, block.parent_hash, block.block_hash, block.payload)


@pytest.mark.parametrize(("missing", "adopted", "head"), [(None, True, 3), (2, False, 1)])
def test_blocks_built_under_override_are_adopted_in_order(missing: int | None, adopted: bool, head: int) -> None:
    source, quorum = ChainBuilder(), ChainBuilder()
    for _ in range(3):
        source.add_fallback_block()
    envelopes = {number: envelope for number, envelope in source.envelopes.items() if number != missing}
    assert adopt(quorum, source.state_machine.head, envelopes) is adopted
    assert quorum.state_machine.head[0] == head


def test_small_blocks_are_pipelined_once_the_first_is_committed() -> None:
    source, quorum, in_flight = ChainBuilder(), ChainBuilder(), []
    source.add_blocks(SEALED_BLOCKS_MAX)
    assert adopt(quorum, source.state_machine.head, {}, standalone_chain(source), in_flight)
    assert [len(each) for each in in_flight[:3]] == [1, IN_FLIGHT_PROPOSALS_MAX, IN_FLIGHT_PROPOSALS_MAX]
    assert quorum.state_machine.head == source.state_machine.head


def standalone_chain(source: ChainBuilder) -> StandaloneChain:
    return StandaloneChain(source.state_machine.state, 0, None)


@pytest.mark.parametrize(("size_bytes", "count"), [(IN_FLIGHT_BYTES_MAX // 4, 4), (2 * IN_FLIGHT_BYTES_MAX, 1)])
def test_bytes_in_flight_exceed_the_limit_by_at_most_one_block(size_bytes: int, count: int) -> None:
    source, quorum, in_flight = ChainBuilder(), ChainBuilder(), []
    for _ in range(2 * count + 2):
        source.add_fallback_block(bytes(size_bytes))
    assert adopt(quorum, source.state_machine.head, source.envelopes, standalone_chain(source), in_flight)
    assert max(map(len, in_flight)) == count
    assert quorum.state_machine.head == source.state_machine.head


def test_no_flashblock_is_committed_on_top_of_one_that_differs() -> None:
    source, quorum = ChainBuilder(), ChainBuilder()
    source.add_blocks(1)
    first, second, _ = append_commands_for(source.state_machine.sealed_block(1), 1, NODE)
    for command in first, msgspec.structs.replace(second, body=b"other", digest=body_digest(b"other")):
        quorum.state_machine.apply(command)
    before = quorum.state_machine.open_block
    assert not adopt(quorum, source.state_machine.head, {}, standalone_chain(source))
    assert quorum.state_machine.open_block == before


def test_old_block_that_no_entry_can_hold_is_committed_as_flashblocks(monkeypatch: pytest.MonkeyPatch) -> None:
    def large_flashblock(*position):
        small = flashblock(*position)
        diff = msgspec.structs.replace(small.diff, transactions=(bytes(ENTRY_SIZE_BYTES_MAX // 2),))
        return msgspec.structs.replace(small, diff=diff)

    source, quorum = ChainBuilder(), ChainBuilder()
    with monkeypatch.context() as patch:
        patch.setattr("tests.conductor.chain_builder.flashblock", large_flashblock)
        source.add_blocks(1, flashblocks=2)
    source.add_blocks(ADOPTED_WITH_FLASHBLOCKS_MAX)
    assert adopt(quorum, source.state_machine.head, {}, standalone_chain(source))
    assert quorum.state_machine.head == source.state_machine.head


def test_both_commands_that_begin_a_block_expose_its_timestamp_to_the_clock_check() -> None:
    chain = ChainBuilder()
    chain.add_blocks(1, flashblocks=2)
    chain.add_fallback_block()
    streamed, fallback = chain.state_machine.state.sealed_blocks
    commands = [
        *append_commands_for(streamed, 1, NODE),
        seal_command_for(streamed, 1, NODE),
        payload_seal_for(fallback),
    ]
    assert [new_block_timestamp(each) for each in commands] == [1002, None, None, 1004]
