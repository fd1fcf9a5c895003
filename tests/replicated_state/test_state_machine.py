"""Example-based tests of the state machine: accepted commands, rejection reasons and retention."""

import msgspec
import pytest

from flashblocks.replicated_state import state_machine as state_machine_module
from flashblocks.replicated_state.commands import TRACE_CONTEXT_CHARACTERS_MAX
from flashblocks.replicated_state.state import snapshot_parts
from flashblocks.replicated_state.state_machine import (
    Accepted,
    AppendAndSeal,
    BlockSealed,
    Claim,
    EpochClaimed,
    FlashblockAppended,
    RejectionReason,
    SnapshotError,
    SnapshotRestored,
    StateMachine,
    decode_command,
    encode_command,
)
from tests.replicated_state.commands import (
    GENESIS,
    ONE,
    TWO,
    append,
    assert_duplicate,
    assert_rejected,
    fallback,
    hash_of,
    machine_with,
    seal,
    seal_fallback_blocks,
)


class TestClaim:
    def test_first_claim_sets_owner_and_emits_change(self):
        machine = StateMachine(0, GENESIS)
        assert machine.apply(Claim(3, "a")) == (Accepted(), (EpochClaimed(3, "a"),))
        assert (machine.epoch, machine.owner) == (3, "a")

    def test_repeated_claim_by_same_node_is_duplicate(self):
        assert_duplicate(machine_with(), Claim(1, "a"))

    @pytest.mark.parametrize("claim", [Claim(1, "b"), Claim(2, "a"), Claim(2, "b")])
    def test_rejects_epoch_not_above_current(self, claim):
        assert_rejected(machine_with(Claim(3, "c")), claim, RejectionReason.STALE_EPOCH)

    @pytest.mark.parametrize(
        "claim", [Claim(0, "a"), Claim(-1, "a"), Claim(2**63, "a"), Claim(2, ""), Claim(2, "x" * 65)]
    )
    def test_rejects_out_of_range_claim_as_malformed(self, claim):
        assert_rejected(machine_with(), claim, RejectionReason.MALFORMED)


class TestFencing:
    @pytest.mark.parametrize("command", [append(), seal(), fallback()])
    def test_rejects_commands_before_first_claim(self, command):
        assert_rejected(StateMachine(0, GENESIS), command, RejectionReason.UNCLAIMED_EPOCH)

    @pytest.mark.parametrize("command", [append(), append(1, 1), seal(), fallback()])
    def test_rejects_deposed_leader_even_for_duplicates(self, command):
        assert_rejected(machine_with(append(), Claim(2, "b")), command, RejectionReason.STALE_EPOCH)

    @pytest.mark.parametrize("command", [append(epoch=2), seal(epoch=2), fallback(epoch=2)])
    def test_rejects_unclaimed_epoch(self, command):
        assert_rejected(machine_with(append()), command, RejectionReason.UNCLAIMED_EPOCH)

    @pytest.mark.parametrize("command", [append(node="b"), seal(node="b"), fallback(node="b")])
    def test_rejects_node_that_does_not_own_epoch(self, command):
        assert_rejected(machine_with(append()), command, RejectionReason.WRONG_OWNER)


class TestAppend:
    def test_first_flashblock_opens_next_block(self):
        machine = machine_with()
        command = append()
        result, changes = machine.apply(command)
        assert result == Accepted()
        assert changes == (FlashblockAppended(*msgspec.structs.astuple(command)),)
        assert machine.open_block is not None
        assert (machine.open_block.number, machine.open_block.payload_id, machine.open_block.parent_hash) == (
            1,
            ONE,
            GENESIS,
        )
        assert machine.head == (0, GENESIS)

    def test_later_flashblocks_extend_open_block(self):
        machine = machine_with(append(), append(1, 1), append(1, 2))
        assert machine.open_block is not None
        assert [entry.body for entry in machine.open_block.entries] == [f"flashblock 1.{k}".encode() for k in range(3)]
        assert (machine.open_block.last_index, machine.open_block.block_hash) == (2, hash_of("block 1.2"))

    def test_new_leader_continues_open_block(self):
        machine = machine_with(append(), Claim(2, "b"), append(1, 1, epoch=2, node="b"))
        assert machine.open_block is not None
        assert [(entry.epoch, entry.node) for entry in machine.open_block.entries] == [(1, "a"), (2, "b")]

    def test_repeated_flashblock_is_duplicate(self):
        machine = machine_with(append(), append(1, 1))
        assert_duplicate(machine, append())
        assert_duplicate(machine, append(1, 1))

    def test_new_leader_may_repeat_committed_flashblock(self):
        assert_duplicate(machine_with(append(), Claim(2, "b")), append(epoch=2, node="b"))

    def test_rejects_different_body_at_committed_index(self):
        assert_rejected(machine_with(append(), append(1, 1)), append(body=b"other"), RejectionReason.CONFLICTING_DIGEST)

    def test_rejects_same_body_with_different_block_hash(self):
        assert_rejected(machine_with(append()), append(block_hash=hash_of("x")), RejectionReason.CONFLICTING_DIGEST)

    def test_after_seal_accepts_duplicate_and_rejects_different_body(self):
        machine = machine_with(append(), seal())
        assert_duplicate(machine, append())
        assert_rejected(machine, append(body=b"other"), RejectionReason.CONFLICTING_DIGEST)

    def test_after_seal_rejects_extra_flashblock_or_other_payload(self):
        machine = machine_with(append(), seal())
        assert_rejected(machine, append(1, 1), RejectionReason.ALREADY_SEALED)
        assert_rejected(machine, append(payload=TWO), RejectionReason.ALREADY_SEALED)

    def test_rejects_flashblock_at_height_of_fallback_block(self):
        assert_rejected(machine_with(fallback()), append(), RejectionReason.ALREADY_SEALED)

    def test_rejects_height_below_retained_window(self):
        assert_rejected(machine_at_block_five(), append(3, parent=hash_of("x")), RejectionReason.WRONG_NUMBER)

    @pytest.mark.parametrize("index", [1, 7])
    def test_first_flashblock_must_have_index_0(self, index):
        assert_rejected(machine_with(), append(1, index), RejectionReason.INDEX_GAP)

    def test_rejects_skipped_index(self):
        assert_rejected(machine_with(append()), append(1, 2), RejectionReason.INDEX_GAP)

    @pytest.mark.parametrize("number", [2, 3])
    def test_first_flashblock_must_belong_to_next_block(self, number):
        assert_rejected(machine_with(), append(number), RejectionReason.WRONG_NUMBER)

    def test_first_flashblock_must_have_head_as_parent(self):
        assert_rejected(machine_with(), append(parent=hash_of("elsewhere")), RejectionReason.WRONG_PARENT)

    def test_rejects_parent_change_in_open_block(self):
        assert_rejected(machine_with(append()), append(1, 1, parent=hash_of("elsewhere")), RejectionReason.WRONG_PARENT)

    def test_rejects_next_block_before_seal(self):
        assert_rejected(machine_with(append()), append(2, parent=hash_of("block 1.0")), RejectionReason.NOT_SEALED)

    def test_rejects_later_block_while_one_is_open(self):
        assert_rejected(machine_with(append()), append(3), RejectionReason.WRONG_NUMBER)

    @pytest.mark.parametrize("index", [0, 1])
    def test_rejects_payload_id_change_in_open_block(self, index):
        assert_rejected(machine_with(append()), append(1, index, payload=TWO), RejectionReason.OTHER_PAYLOAD)

    def test_rejects_digest_that_does_not_match_body(self):
        wrong = msgspec.structs.replace(append(), digest=hash_of("other"))
        assert_rejected(machine_with(), wrong, RejectionReason.WRONG_DIGEST)

    def test_rejects_oversized_body(self, monkeypatch):
        monkeypatch.setattr(state_machine_module, "ENTRY_SIZE_BYTES_MAX", 100)
        assert_rejected(machine_with(append(body=b"x" * 100)), append(1, 1, body=b"x" * 101), RejectionReason.TOO_LARGE)

    def test_stores_trace_context_up_to_size_limit(self):
        named = msgspec.structs.replace(append(), traceparent="x" * TRACE_CONTEXT_CHARACTERS_MAX)
        machine = StateMachine(0, GENESIS)
        machine.apply(Claim(1, "a"))
        result, (change,) = machine.apply(named)
        assert result == Accepted()
        assert change.traceparent == machine.open_block.entries[0].traceparent == named.traceparent
        assert_duplicate(machine, append())
        more = msgspec.structs.replace(append(1, 1), traceparent=named.traceparent + "x")
        assert_rejected(machine, more, RejectionReason.TOO_LARGE)

    def test_limits_flashblocks_per_block(self, monkeypatch):
        monkeypatch.setattr(state_machine_module, "FLASHBLOCKS_PER_BLOCK_MAX", 2)
        assert_rejected(machine_with(append(), append(1, 1)), append(1, 2), RejectionReason.TOO_MANY_FLASHBLOCKS)

    @pytest.mark.parametrize(
        "change",
        [
            {"payload_id": b"short"},
            {"parent_hash": b"short"},
            {"block_hash": b"short"},
            {"digest": b"short"},
            {"index": -1},
            {"number": -1},
            {"number": 2**63},
            {"body": b""},
        ],
    )
    def test_rejects_wrong_field_sizes_as_malformed(self, change):
        assert_rejected(machine_with(), msgspec.structs.replace(append(), **change), RejectionReason.MALFORMED)


class TestSeal:
    def test_committed_prefix_becomes_head_and_keeps_flashblocks(self):
        machine = machine_with(append(), append(1, 1))
        result, changes = machine.apply(seal(1, 1))
        assert result == Accepted()
        assert changes == (BlockSealed(1, "a", 1, hash_of("block 1.1"), fallback=False),)
        assert machine.head == (1, hash_of("block 1.1"))
        assert machine.open_block is None
        block = machine.sealed_block(1)
        assert block is not None
        assert [entry.body for entry in block.entries] == [b"flashblock 1.0", b"flashblock 1.1"]

    def test_next_block_builds_on_sealed_block(self):
        machine = machine_with(
            append(), seal(), append(2, parent=hash_of("block 1.0"), payload=TWO), seal(2, payload=TWO)
        )
        assert machine.head == (2, hash_of("block 2.0"))

    def test_new_leader_may_seal_predecessors_flashblocks(self):
        machine_with(append(), Claim(2, "b"), seal(epoch=2, node="b"))

    def test_repeated_seal_is_duplicate_even_after_later_blocks(self):
        machine = machine_with(append(), seal())
        assert_duplicate(machine, seal())
        machine = machine_with(append(), seal(), fallback(2, parent=hash_of("block 1.0")))
        assert_duplicate(machine, seal())

    def test_rejects_different_hash_at_sealed_height(self):
        assert_rejected(machine_with(append(), seal()), seal(block_hash=hash_of("x")), RejectionReason.ALREADY_SEALED)

    @pytest.mark.parametrize("last_index", [0, 2])
    def test_rejects_last_index_other_than_committed(self, last_index):
        assert_rejected(machine_with(append(), append(1, 1)), seal(1, last_index), RejectionReason.PREFIX_MISMATCH)

    def test_rejects_block_hash_other_than_committed(self):
        assert_rejected(machine_with(append()), seal(block_hash=hash_of("x")), RejectionReason.PREFIX_MISMATCH)

    def test_rejects_different_payload_id(self):
        assert_rejected(machine_with(append()), seal(payload=TWO), RejectionReason.OTHER_PAYLOAD)

    @pytest.mark.parametrize("number", [1, 2])
    def test_requires_open_block_with_that_number(self, number):
        assert_rejected(machine_with(), seal(number), RejectionReason.NOT_OPEN)
        assert_rejected(machine_with(append()), seal(2), RejectionReason.NOT_OPEN)


class TestSealWithPayload:
    def test_fallback_block_becomes_head_with_payload(self):
        machine = machine_with()
        result, changes = machine.apply(fallback())
        assert result == Accepted()
        assert changes == (BlockSealed(1, "a", 1, hash_of("fallback 1"), fallback=True),)
        block = machine.sealed_block(1)
        assert block is not None
        assert (block.payload, block.entries, block.payload_id) == (b"whole block", (), None)
        assert block.fallback

    def test_repeated_block_is_duplicate(self):
        assert_duplicate(machine_with(fallback()), fallback())

    def test_rejected_when_flashblocks_are_committed(self):
        assert_rejected(machine_with(append()), fallback(), RejectionReason.FLASHBLOCKS_COMMITTED)

    def test_cannot_skip_open_block(self):
        assert_rejected(machine_with(append()), fallback(2), RejectionReason.FLASHBLOCKS_COMMITTED)

    def test_cannot_replace_sealed_block(self):
        assert_rejected(machine_with(append(), seal()), fallback(), RejectionReason.ALREADY_SEALED)

    def test_number_must_follow_head(self):
        assert_rejected(machine_with(), fallback(2), RejectionReason.WRONG_NUMBER)

    def test_parent_must_be_head(self):
        assert_rejected(machine_with(), fallback(parent=hash_of("x")), RejectionReason.WRONG_PARENT)

    def test_rejects_oversized_payload(self, monkeypatch):
        monkeypatch.setattr(state_machine_module, "ENTRY_SIZE_BYTES_MAX", 100)
        assert_rejected(machine_with(), fallback(payload=b"x" * 101), RejectionReason.TOO_LARGE)

    @pytest.mark.parametrize(
        "change", [{"parent_hash": b""}, {"block_hash": b"short"}, {"payload": b""}, {"number": -1}]
    )
    def test_rejects_wrong_field_sizes_as_malformed(self, change):
        assert_rejected(machine_with(), msgspec.structs.replace(fallback(), **change), RejectionReason.MALFORMED)


def machine_at_block_five() -> StateMachine:
    machine = StateMachine(5, GENESIS)
    machine.apply(Claim(1, "a"))
    return machine


class TestRetainedWindow:
    def test_sealed_since_returns_retained_blocks(self):
        machine = machine_with()
        seal_fallback_blocks(machine, 5)
        assert [block.number for block in machine.sealed_since(2) or ()] == [3, 4, 5]
        assert machine.sealed_since(5) == ()
        assert machine.sealed_since(9) == ()

    def test_sealed_since_returns_none_beyond_window(self, monkeypatch):
        monkeypatch.setattr(state_machine_module, "SEALED_BLOCKS_MAX", 3)
        machine = machine_with()
        seal_fallback_blocks(machine, 5)
        assert machine.sealed_since(1) is None
        assert [block.number for block in machine.sealed_since(2) or ()] == [3, 4, 5]
        assert machine.sealed_block(2) is None

    def test_window_is_bounded_in_bytes_but_keeps_newest_block(self, monkeypatch):
        monkeypatch.setattr(state_machine_module, "SEALED_BYTES_MAX", 500)
        monkeypatch.setattr(state_machine_module, "RECOVERABLE_BYTES_MAX", 800)
        machine = machine_with()
        seal_fallback_blocks(machine, 3, payload=b"x" * 400)
        assert [block.number for block in machine.state.sealed_blocks] == [2, 3]
        assert [block.number for block in machine.state.common_blocks] == [3]
        seal_fallback_blocks(machine, 1, payload=b"x" * 2000)
        assert [block.number for block in machine.state.sealed_blocks] == [4]

    @pytest.mark.parametrize(("size", "kept"), [(100, [1, 2, 3, 4, 5]), (300, [3, 4, 5]), (2000, [4, 5])])
    def test_older_blocks_have_a_smaller_byte_limit(self, monkeypatch, size, kept):
        monkeypatch.setattr(state_machine_module, "RECENT_BLOCKS", 2)
        monkeypatch.setattr(state_machine_module, "OLDER_BYTES_MAX", 1000)
        machine = machine_with()
        seal_fallback_blocks(machine, 5, payload=b"x" * size)
        assert [block.number for block in machine.state.common_blocks] == kept

    def test_state_is_immutable(self):
        machine = machine_with(append())
        state = machine.state
        machine.apply(append(1, 1))
        machine.apply(seal(1, 1))
        assert state.open_block is not None
        assert (state.open_block.last_index, state.head_number) == (0, 0)


class TestSnapshot:
    def test_restored_machine_is_equal_and_accepts_further_commands(self):
        machine = machine_with(append(), append(1, 1), seal(1, 1), append(2, parent=hash_of("block 1.1"), payload=TWO))
        other = StateMachine(0, GENESIS)
        assert other.restore(machine.snapshot()) == SnapshotRestored(1, "a", 1, hash_of("block 1.1"))
        other.check_invariants()
        assert other.state == machine.state
        more = append(2, 1, parent=hash_of("block 1.1"), payload=TWO)
        assert other.apply(more) == machine.apply(more)
        assert other.snapshot() == machine.snapshot()

    def test_reads_legacy_snapshot_without_traceparents(self):
        machine = machine_with(append(), append(1, 1), seal(1, 1), append(2, parent=hash_of("block 1.1"), payload=TWO))
        parts = [msgspec.msgpack.decode(part[4:]) for part in snapshot_parts(machine.state)]
        head, block = parts
        for entry in [*head[5][3], *block[4]]:
            assert entry.pop() == ""
        encoded = [msgspec.msgpack.encode(part) for part in parts]
        other = StateMachine(0, GENESIS)
        other.restore(b"".join(len(part).to_bytes(4, "big") + part for part in encoded))
        assert other.state == machine.state

    @pytest.mark.parametrize(
        "damage",
        [
            lambda snapshot: b"",
            lambda snapshot: snapshot[:-1],
            lambda snapshot: snapshot[:3],
            lambda snapshot: b"\x00\x00\x00\x01\xc0" + snapshot,
            lambda snapshot: snapshot + snapshot[-40:],
        ],
    )
    def test_invalid_snapshot_leaves_state_unchanged(self, damage):
        machine = machine_with(append(), seal())
        before = machine.snapshot()
        with pytest.raises(SnapshotError):
            machine.restore(damage(before))
        assert machine.snapshot() == before

    def test_rejects_snapshot_that_violates_invariant(self):
        machine = machine_with(append(), seal())
        forged = machine.snapshot().replace(hash_of("block 1.0"), hash_of("other"), 1)
        with pytest.raises(SnapshotError):
            StateMachine(0, GENESIS).restore(forged)


def append_and_seal(number=1, *, parent=GENESIS, payload=ONE, index=0, final=0) -> AppendAndSeal:
    return AppendAndSeal(*msgspec.structs.astuple(append(number, index, parent=parent, payload=payload)), final=final)


def test_append_and_seal_commits_and_seals_in_one_entry() -> None:
    machine = machine_with()
    command = append_and_seal(final=1)
    result, changes = machine.apply(decode_command(encode_command(command)))
    assert result == Accepted()
    assert changes == (
        FlashblockAppended(*msgspec.structs.astuple(command)[:-1], single_flashblock=True),
        BlockSealed(1, "a", 1, command.block_hash, fallback=False),
    )
    assert (machine.head, machine.open_block, machine.state.finalized_number) == ((1, command.block_hash), None, 1)
    assert machine.apply(command) == (Accepted(duplicate=True), ())
    follower = StateMachine(0, GENESIS)
    follower.restore(machine.snapshot())
    assert follower.state == machine.state


def test_append_and_seal_must_be_index_0_on_sealed_head() -> None:
    machine = machine_with(append_and_seal())
    head = machine.head[1]
    assert_rejected(machine, append_and_seal(payload=TWO), RejectionReason.ALREADY_SEALED)
    assert_rejected(machine, append_and_seal(2, parent=GENESIS, payload=TWO), RejectionReason.WRONG_PARENT)
    assert_rejected(machine, append_and_seal(2, parent=head, index=1, payload=TWO), RejectionReason.INDEX_GAP)
    assert_rejected(machine, append_and_seal(3, parent=head, payload=TWO), RejectionReason.WRONG_NUMBER)


def test_window_covers_same_duration_for_single_flashblock_blocks(monkeypatch) -> None:
    monkeypatch.setattr(state_machine_module, "SEALED_BLOCKS_MAX", 2)
    machine = machine_with()
    for number in range(1, 23):
        payload = bytes((number,)) * 8
        assert machine.apply(append_and_seal(number, parent=machine.head[1], payload=payload))[0] == Accepted()
    assert len(machine.state.sealed_blocks) == 20
    seal_fallback_blocks(machine, 1)  # a fallback block does not shrink the window
    assert len(machine.state.sealed_blocks) == 20


def test_append_and_seal_is_rejected_while_a_block_is_open() -> None:
    machine = machine_with(append())
    assert_rejected(machine, append_and_seal(2, parent=hash_of("block 1.0"), payload=TWO), RejectionReason.NOT_SEALED)
