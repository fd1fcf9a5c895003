"""Test harness for the pending state machine, with synthetic flashblocks and a synchronous fake executor."""

from dataclasses import dataclass, field
from hashlib import sha256

from flashblocks.rpc_node.actions import Action, ExecuteAction, InvalidateAction, PublishAction, ReportDropAction
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent, FlashblockEvent
from flashblocks.rpc_node.pending import PendingStateMachine


def fake_hash(text: str) -> bytes:
    return sha256(text.encode()).digest()


HEAD = BlockRef(100, fake_hash("100"))


def flashblock(
    number: int, index: int, *, parent: bytes, payload: str = "", epoch: int = 7, body: str = "", txs: int = 1
) -> FlashblockEvent:
    """Build a synthetic flashblock whose block hash and transactions are derived from number, index and body."""
    key = f"{number}.{index}{payload}{body}"
    return FlashblockEvent(
        epoch=epoch,
        number=number,
        index=index,
        payload_id=fake_hash(f"{number}{payload}")[:8],
        parent_hash=parent,
        block_hash=fake_hash(key),
        digest=fake_hash("digest" + key),
        transactions=tuple(fake_hash(f"tx{key}{position}") for position in range(txs)),
    )


def block_flashblocks(
    count: int, number: int = 101, parent: bytes = HEAD.hash, **variant: object
) -> list[FlashblockEvent]:
    return [flashblock(number, index, parent=parent, **variant) for index in range(count)]  # type: ignore[arg-type]


@dataclass
class PendingHarness:
    """Runs a state machine with a synchronous fake executor, and records its actions."""

    machine: PendingStateMachine = field(default_factory=lambda: PendingStateMachine(HEAD))
    now: float = 1000.0
    log: list[Action] = field(default_factory=list)
    invalid: set[bytes] = field(default_factory=set)
    gap_digests: set[bytes] = field(default_factory=set)

    def execute_actions(self, actions: list[Action]) -> list[Action]:
        seen = list(actions)
        queue = list(actions)
        while queue:
            action = queue.pop(0)
            if isinstance(action, ExecuteAction):
                arrival = action.arrival
                outcome = "VALID"
                if arrival.digest in self.invalid:
                    outcome = "INVALID"
                if arrival.digest in self.gap_digests:
                    self.gap_digests.discard(arrival.digest)
                    outcome = "GAP"
                more = self.machine.on_executed(self.now, arrival, outcome)  # type: ignore[arg-type]
                seen += more
                queue += more
            self.machine.check()
        self.log += seen
        return seen

    def stream(self, *arrivals: FlashblockEvent) -> list[Action]:
        seen: list[Action] = []
        for arrival in arrivals:
            seen += self.execute_actions(self.machine.on_flashblock(self.now, arrival))
        return seen

    def import_canonical_block(
        self, number: int, parent: bytes, transactions: tuple[bytes, ...], text: str
    ) -> list[Action]:
        block = CanonicalBlockEvent(number, fake_hash(text), parent, transactions)
        return self.execute_actions(self.machine.on_canonical_block(self.now, block))

    def wait(self, seconds: float) -> list[Action]:
        self.now += seconds
        return self.execute_actions(self.machine.tick(self.now))

    @property
    def appended(self) -> list[tuple[int, int]]:
        return [(d.arrival.number, d.arrival.index) for d in self.log if isinstance(d, PublishAction)]

    @property
    def dropped(self) -> list[str]:
        return [d.reason for d in self.log if isinstance(d, ReportDropAction)]

    @property
    def invalidated(self) -> list[InvalidateAction]:
        return [d for d in self.log if isinstance(d, InvalidateAction)]
