"""A snapshot store on a fake clock, and replicated states to write to it."""

from flashblocks.raft.snapshot_format import SnapshotEncoder, SnapshotHeader
from flashblocks.raft.snapshots import SnapshotStore
from flashblocks.replicated_state.state_machine import Claim, SealWithPayload, StateMachine

LAST = (b"last", 9, 2)
PREVIOUS = (b"previous", 8, 2)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def machine_with_blocks(blocks: int = 3, payload: bytes = b"payload" * 100_000) -> StateMachine:
    machine = StateMachine(0, bytes(32))
    machine.apply(Claim(1, "a"))
    for number in range(1, blocks + 1):
        machine.apply(SealWithPayload(1, "a", number, machine.head[1], bytes([number]) * 32, payload))
    return machine


def encoder_of(machine, last=LAST) -> SnapshotEncoder:
    return SnapshotEncoder(SnapshotHeader(PREVIOUS, last), machine.state)


def store_in(directory, machine=None, clock=None) -> SnapshotStore:
    machine = machine or machine_with_blocks()
    directory.mkdir(exist_ok=True)
    return SnapshotStore(directory / "snapshot", lambda: encoder_of(machine), lambda index: 5, id, clock or Clock())


def write(store: SnapshotStore) -> tuple[int, int | None]:
    store.serialize()
    store.wait_for_write()
    return store.checkSerializing()
