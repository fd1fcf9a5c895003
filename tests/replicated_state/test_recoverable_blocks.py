"""The state keeps the blocks that op-reth may not have stored, and still agrees with earlier releases."""

import hashlib
import pickle
import subprocess
import sys

import pytest
from msgspec.structs import replace
from packaging.version import Version

from flashblocks.replicated_state.commands import Append, AppendAndSeal, Claim, Rewind, Seal, encode_command
from flashblocks.replicated_state.state import (
    RECOVERABLE_BLOCKS,
    RECOVERABLE_BYTES_MAX,
    SnapshotReader,
    read_snapshot,
    snapshot_parts,
)
from flashblocks.replicated_state.state_machine import SealWithPayload, StateMachine
from tests.support.installations import RELEASES, check_out_release

RETH_PERSISTENCE_THRESHOLD = 50
RETH_UNSTORED_BLOCKS_MAX = 105  # its backpressure threshold and its buffer target
BUSY_BODY = bytes(70_000)
BUSY_DIGEST = hashlib.sha256(BUSY_BODY).digest()
RELEASED_MEMBER = """
import pickle, sys
from flashblocks.replicated_state.state_machine import StateMachine, decode_command
entries, snapshot = pickle.load(sys.stdin.buffer)
member, restored = StateMachine(0, bytes(32)), StateMachine(0, bytes(32))
results = [repr(member.apply(decode_command(each))[0]) for each in entries]
restored.restore(snapshot)
assert restored.state == member.state
pickle.dump((results, member.snapshot()), sys.stdout.buffer)
"""


def hash_of(number):
    return number.to_bytes(32)


def busy_blocks(epoch, numbers):
    for number in numbers:
        block = {"epoch": epoch, "node": "a", "number": number, "payload_id": bytes(8), "block_hash": hash_of(number)}
        yield Append(**block, index=0, parent_hash=hash_of(number - 1), digest=BUSY_DIGEST, body=BUSY_BODY)
        yield Seal(**block, last_index=0)


def history(rewind_target):
    """Seal 60 blocks, repeat those around the end of the common blocks, rewind, and seal two more."""
    return [
        Claim(1, "a"),
        *busy_blocks(1, (*range(1, 61), 28, 29)),
        Rewind(2, "a", rewind_target, hash_of(rewind_target), "test"),
        *busy_blocks(2, range(rewind_target - 1, rewind_target + 3)),
    ]


@pytest.mark.parametrize(
    ("size", "blocks_min"),
    [(66_000, RECOVERABLE_BLOCKS), (2_500_000, RETH_UNSTORED_BLOCKS_MAX), (5 << 20, RETH_PERSISTENCE_THRESHOLD + 1)],
)
def test_large_blocks_are_retained_within_the_limits(size, blocks_min):
    machine = StateMachine(0, hash_of(0))
    machine.apply(Claim(1, "a"))
    payload = bytes(size)
    for number in range(1, 150):
        machine.apply(SealWithPayload(1, "a", number, hash_of(number - 1), hash_of(number), payload))
    machine.check_invariants()
    assert blocks_min <= len(machine.state.sealed_blocks) <= min(RECOVERABLE_BLOCKS, RECOVERABLE_BYTES_MAX / size)


@pytest.mark.parametrize("rewind_target", [10, 50])
def test_extra_blocks_survive_a_rewind_and_a_snapshot(rewind_target):
    machine, restored = StateMachine(0, hash_of(0)), StateMachine(0, hash_of(0))
    for command in history(rewind_target):
        machine.apply(command)
    machine.check_invariants()
    restored.restore(machine.snapshot())
    restored.check_invariants()
    assert restored.state == machine.state
    assert len(restored.state.common_blocks) < len(restored.sealed_since(0)) == rewind_target + 2


@pytest.mark.parametrize("size", [1, 0xFF, 0x100, 0xFFFF, 0x10000])
def test_extra_blocks_of_any_size_are_decoded_in_chunks(size):
    machine = StateMachine(0, hash_of(0))
    machine.apply(Claim(1, "a"))
    machine.apply(SealWithPayload(1, "a", 1, hash_of(0), hash_of(1), bytes(size)))
    for number in 2, 3:
        body = bytes(size)
        fields = {"parent_hash": hash_of(number - 1), "block_hash": hash_of(number), "payload_id": bytes(8)}
        digest = hashlib.sha256(body).digest()
        machine.apply(AppendAndSeal(epoch=1, node="a", number=number, index=0, body=body, digest=digest, **fields))
    state = replace(machine.state, extra_count=2)
    snapshot, reader = b"".join(snapshot_parts(state)), SnapshotReader()
    for start in range(0, len(snapshot), 97):
        reader.feed(snapshot[start : start + 97])
    assert (reader.finish(), len(state.sealed_blocks)) == (state, 3)


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASES)
def test_earlier_release_has_the_same_results_and_exchanges_snapshots(release, tmp_path):
    source = check_out_release(release, tmp_path, "flashblocks", "pyproject.toml")
    retains_extra_blocks = Version(release) >= Version("0.5.0")
    for commands in map(history, (10, 50)):
        machine = StateMachine(0, hash_of(0))
        results = [repr(machine.apply(each)[0]) for each in commands]
        sent = pickle.dumps((list(map(encode_command, commands)), machine.snapshot()))
        output = subprocess.check_output([sys.executable, "-c", RELEASED_MEMBER], input=sent, cwd=source)
        their_results, their_snapshot = pickle.loads(output)
        assert their_results == results
        common = replace(machine.state, sealed_blocks=machine.state.common_blocks, extra_count=0)
        assert common != machine.state
        assert read_snapshot(their_snapshot) == (machine.state if retains_extra_blocks else common)
