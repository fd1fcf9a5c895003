"""Tests that the simulated execution client gives the same validation results as the real one."""

import msgspec
import pytest

from flashblocks.chaos.simulation.blocks import (
    GENESIS_STATE,
    InvalidTransaction,
    assemble_envelope,
    build_flashblock,
    decode_cached,
    encode_flashblock,
    execute,
    header_from_attributes,
    transfer_transaction,
)
from flashblocks.chaos.simulation.consensus import GENESIS_HASH
from flashblocks.chaos.simulation.execution import ChainDisk, SimulatedFallbackEl
from flashblocks.chaos.simulation.kernel import Process, VirtualClock
from flashblocks.chaos.simulation.network import Network
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import L2BlockRef, block_ref_from_payload
from flashblocks.rollup_boost.events import ApplyStatus
from flashblocks.rpc_node.decoding import event_from_frame
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.payload_id import payload_id
from tests.op_node.chain import CONFIG, GENESIS_TIME, L1

CHAIN = msgspec.structs.replace(CONFIG, genesis_hash=GENESIS_HASH)
GENESIS = L2BlockRef(
    hash=GENESIS_HASH,
    number=0,
    parent_hash=bytes(32),
    timestamp=GENESIS_TIME,
    l1_origin=CHAIN.genesis_l1,
    sequence_number=0,
)
ATTRIBUTES = next_attributes(CHAIN, L1, GENESIS, select_origin(CHAIN, L1, GENESIS, GENESIS_TIME + 2.0))
NAME = payload_id(GENESIS_HASH, ATTRIBUTES)
HEADER = header_from_attributes(1, GENESIS_HASH, ATTRIBUTES)
BATCHES = (
    ATTRIBUTES.transactions,
    (transfer_transaction(1, 0), transfer_transaction(2, 0)),
    (),
    (transfer_transaction(1, 1),),
)


def build_flashblocks(batches=BATCHES):
    state = GENESIS_STATE
    count = 0
    built = []
    for index, batch in enumerate(batches):
        state = execute(state, batch)
        count = count + len(batch)
        built.append(
            decode_cached(
                encode_flashblock(build_flashblock(HEADER, NAME, index, state, count, batch), GENESIS_HASH).body
            )
        )
    return built


@pytest.fixture
def client():
    clock = VirtualClock(1)
    network = Network(clock)
    make = lambda process, disk: SimulatedFallbackEl(network, process, disk, ["el"])  # noqa: E731
    slot = network.add("el", "host", make, ChainDisk().with_genesis(GENESIS_TIME))
    slot.start()
    yield slot.component
    clock.shut_down()


def statuses(client, built, committed=False):
    return [client.apply(one, committed=committed)[0] for one in built]


def test_in_order_flashblocks_are_valid_and_repeats_are_duplicates(client):
    built = build_flashblocks()
    assert statuses(client, built) == [ApplyStatus.VALID] * 4
    assert statuses(client, built) == [ApplyStatus.DUPLICATE] * 4


def test_reports_gap_and_unknown_parent(client):
    built = build_flashblocks()
    assert client.apply(built[2], committed=False)[:2] == (ApplyStatus.GAP, 0)
    orphan = msgspec.structs.replace(built[0], base=msgspec.structs.replace(built[0].base, parent_hash=b"x" * 32))
    assert client.apply(orphan, committed=False)[0] is ApplyStatus.UNKNOWN_PARENT


def test_wrong_root_or_reused_nonce_is_invalid_and_changes_nothing(client):
    built = build_flashblocks()
    statuses(client, built[:2])
    wrong_root = msgspec.structs.replace(built[2], diff=msgspec.structs.replace(built[2].diff, state_root=b"r" * 32))
    assert client.apply(wrong_root, committed=False)[0] is ApplyStatus.INVALID
    again = msgspec.structs.replace(
        built[2], diff=msgspec.structs.replace(built[2].diff, transactions=(transfer_transaction(1, 0),))
    )
    assert client.apply(again, committed=False)[0] is ApplyStatus.INVALID
    assert client.apply(built[2], committed=False)[0] is ApplyStatus.VALID


def test_committed_flashblock_replaces_uncommitted_but_not_vice_versa(client):
    uncommitted = build_flashblocks()
    committed = build_flashblocks((BATCHES[0], (transfer_transaction(3, 0),), (transfer_transaction(3, 1),)))
    statuses(client, uncommitted)
    assert client.apply(committed[1], committed=True)[0] is ApplyStatus.VALID
    assert client.apply(uncommitted[1], committed=False)[0] is ApplyStatus.INVALID
    assert client.apply(uncommitted[2], committed=False)[0] is ApplyStatus.INVALID, "its predecessor was replaced"
    assert client.apply(committed[2], committed=True)[0] is ApplyStatus.VALID


def test_imports_valid_block_and_rejects_wrong_hash(client):
    built = build_flashblocks()
    envelope = assemble_envelope(built)
    assert client.import_block(envelope) == "VALID", "none of its flashblocks were followed"
    assert client.forkchoice(envelope.payload.block_hash) == ("VALID", None)
    assert client.head.number == 1 and client.head.state.nonces == {1: 2, 2: 1}
    other = msgspec.structs.replace(envelope.payload, transactions=envelope.payload.transactions[:-1])
    assert client.import_block(msgspec.structs.replace(envelope, payload=other)) == "VALID", "the hash is known already"
    bad = msgspec.structs.replace(other, block_hash=b"b" * 32)
    assert client.import_block(msgspec.structs.replace(envelope, payload=bad)) == "INVALID"


def test_chain_survives_restart_but_followed_flashblocks_do_not(client):
    built = build_flashblocks()
    statuses(client, built)
    client.forkchoice(assemble_envelope(built[:2]).payload.block_hash)
    network = client.network
    again = SimulatedFallbackEl(network, Process(network.clock, "el", "host"), client.disk, ["el"])
    assert again.head.number == 1 and again.followed == {}


def test_payload_includes_only_executable_pool_transactions(client):
    for raw in (transfer_transaction(1, 0), transfer_transaction(1, 2), transfer_transaction(2, 0)):
        client.submit(raw)
    status, name = client.forkchoice(GENESIS_HASH, ATTRIBUTES)
    assert (status, name) == ("VALID", NAME)
    envelope = client.get_payload(name)
    assert envelope.payload.transactions == (
        *ATTRIBUTES.transactions,
        transfer_transaction(1, 0),
        transfer_transaction(2, 0),
    )
    assert block_ref_from_payload(envelope.payload).number == 1
    frames = client.payload_as_flashblocks(name)
    assert [frame.index for frame, _ in frames] == [0, 1]
    assert assemble_envelope([one for _, one in frames]) == envelope
    with pytest.raises(RpcError):
        client.get_payload(b"12345678")


def test_fallback_building_continues_after_followed_flashblocks(client):
    client.forkchoice(GENESIS_HASH, ATTRIBUTES)
    built = build_flashblocks()
    statuses(client, built[:2], committed=True)
    client.submit(transfer_transaction(1, 1))
    with pytest.raises(RpcError):
        client.build_fallback_flashblock(NAME, 1)
    frame, own = client.build_fallback_flashblock(NAME, 2)
    assert own.diff.transactions == (transfer_transaction(1, 1),) and frame.index == 2


def test_rpc_node_accepts_every_simulated_flashblock(client):
    for one in build_flashblocks():
        arrival = event_from_frame(encode_flashblock(one, GENESIS_HASH))
        assert (arrival.number, arrival.index, arrival.payload_id) == (1, one.index, NAME)


def test_execution_enforces_nonces_and_depends_on_order():
    state = execute(GENESIS_STATE, (transfer_transaction(1, 0),))
    with pytest.raises(InvalidTransaction):
        execute(state, (transfer_transaction(1, 0),))
    with pytest.raises(InvalidTransaction):
        execute(state, (transfer_transaction(1, 2),))
    assert execute(GENESIS_STATE, (transfer_transaction(1, 0), transfer_transaction(2, 0))).root != (
        execute(GENESIS_STATE, (transfer_transaction(2, 0), transfer_transaction(1, 0))).root
    )
