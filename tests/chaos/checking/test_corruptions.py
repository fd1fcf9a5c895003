"""The checker can fail: a correct chain passes, and the same chain with one corruption gets the right verdict.

Each seed chooses the traffic, the lag of the stream and of the node, the reconnects, and the corruption's place. The
messages go through the real decoder, and the blocks are those that the audit asks for.
"""

from random import Random

import pytest

from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.checking.checker import check
from flashblocks.chaos.clients.subscribers import to_seen_event
from flashblocks.chaos.history import ConnectionChanged, RecordingEnded, parse_sealed_block
from flashblocks.wire.external_stream import ExternalStreamDecoder
from tests.chaos.foreign_chain import DIALECTS, ZERO, deposit, digest, flashblock_message, sealed_block

TICKS = 60
"""The length of a run. A tick is 200 ms, which is one flashblock."""
TICKS_AFTER = 40
LAG_MAX = 12


class Run:
    """A correct chain and its observer. A method named after a corruption applies it and returns what it breaks."""

    def __init__(self, seed, dialect, per_block):
        random = self.random = Random(seed)
        self.dialect, self.per_block = dialect, per_block
        self.stream_lag, self.node_lag = (random.choice([0, random.randint(1, LAG_MAX)]) for _ in range(2))
        self.replays = random.random() < 0.5
        self.joins_at = random.randrange(10)
        self.away = {
            tick
            for start in random.sample(range(15, TICKS - 15), random.randrange(3))
            for tick in range(start, start + random.randint(1, 12))
        }
        self.contents = [
            [deposit(self.number(tick))] * (tick % per_block == 0)
            + [b"\x02%d.%d" % (tick, each) for each in range(random.choice([0, 2, 2, 3]))]
            for tick in range(TICKS + TICKS_AFTER)
        ]
        self.sealed = {number: self.streamed(number) for number in range(1, self.number(len(self.contents)))}
        self.dropped = self.reorg = self.second_version = None
        self.stream_ends_at = self.node_ends_at = len(self.contents)

    def number(self, tick):
        return tick // self.per_block + 1

    def streamed(self, number, ticks=None):
        first = (number - 1) * self.per_block
        return [each for content in self.contents[first : first + self.per_block][:ticks] for each in content]

    def place(self):
        """Choose a flashblock with transactions that the observer receives, like both of its neighbours."""
        return self.random.choice(
            [
                tick
                for tick in range(self.joins_at + 1, TICKS - 1)
                if len(self.contents[tick]) > 1 and self.away.isdisjoint(range(tick - 1, tick + 2))
            ]
        )

    def correct(self):
        return "pass", 0

    def drop_transaction(self):
        tick = self.place()
        self.sealed[self.number(tick)].remove(self.contents[tick][-1])
        return "fail", 1

    def drop_flashblock(self):
        self.dropped = self.place()
        return "fail", 0

    def reorder(self):
        tick = self.place()
        block = self.sealed[self.number(tick)]
        position = block.index(self.contents[tick][-1])
        block[position - 1 : position + 1] = block[position], block[position - 1]
        return "fail", 1

    def replace_transaction(self):
        tick = self.place()
        block = self.sealed[self.number(tick)]
        block[block.index(self.contents[tick][-1])] = b"\x02other"
        return "fail", 1

    def replace_flashblock(self):
        """Send a second version of a flashblock on a new connection."""
        self.second_version = self.place()
        return "fail", 1

    def reorganise(self):
        """Replace a block, which the node has served, by one without a preconfirmed transaction."""
        tick = self.place()
        self.reorg_at = self.number(tick) * self.per_block + self.node_lag + self.random.randint(1, 10)
        self.reorg = self.number(tick), self.contents[tick][-1]
        return "fail", 1

    def silent_stream(self):
        self.stream_ends_at = self.place() + 1
        return "inconclusive", 0

    def silent_node(self):
        self.node_ends_at = self.random.randrange(TICKS)
        return "inconclusive", 0

    def halt(self):
        self.stream_ends_at = self.node_ends_at = self.place() + 1
        return "inconclusive", 0

    def observe(self):
        """Return the audit, its history, and the users' transactions that it was sent, with their blocks' numbers."""
        history, received, decoder = [], {}, ExternalStreamDecoder()
        audit = Audit("stream", 0.0, history.append)
        blocks, is_up = self.chain(), False

        def link(up):
            audit.record(ConnectionChanged(now, "stream", up, resumes=False))

        def deliver(tick, new):
            number, index = self.number(tick), tick % self.per_block
            parts = self.dialect, number, index, blocks[number - 1]["hash"], self.streamed(number, index), new
            audit.record(to_seen_event(now, "stream", decoder.read(flashblock_message(*parts)), True))
            received.update({each: number for each in new if each != deposit(number)})

        for step in range(len(self.contents)):
            now, tick = step * 0.2, step - self.stream_lag
            if self.reorg and step == self.reorg_at:
                self.sealed[self.reorg[0]].remove(self.reorg[1])
                blocks = self.chain()
            if is_up != (tick >= self.joins_at and tick not in self.away):
                link(is_up := not is_up)
                if is_up and self.replays and tick < self.stream_ends_at:
                    for earlier in range(tick - tick % self.per_block, tick):
                        deliver(earlier, self.contents[earlier])
            if is_up and tick != self.dropped and tick < self.stream_ends_at:
                deliver(tick, self.contents[tick])
            if tick == self.second_version:
                link(False)
                link(True)
                deliver(tick, [*self.contents[tick][:-1], b"\x02other"])
            if tick == TICKS:
                audit.record(RecordingEnded(now))
            if (head := min(step - self.node_lag, self.node_ends_at) // self.per_block) >= 0:
                audit.on_head(now, parse_sealed_block("node", blocks[head]))
                for number in audit.checker.missing_blocks(head):
                    audit.record(parse_sealed_block("node", blocks[number]))
            audit.evaluate(now)
        return audit, history, received

    def chain(self):
        blocks = [sealed_block(0, ZERO, [])]
        for number, transactions in self.sealed.items():
            blocks.append(sealed_block(number, blocks[-1]["hash"], transactions))
        return blocks


CORRUPTIONS = (
    Run.correct,
    Run.drop_transaction,
    Run.drop_flashblock,
    Run.reorder,
    Run.replace_transaction,
    Run.replace_flashblock,
    Run.reorganise,
    Run.silent_stream,
    Run.silent_node,
    Run.halt,
)


def check_seed(seed, corruption, dialect, per_block):
    run = Run(seed, dialect, per_block)
    verdict, broken = corruption(run)
    audit, history, received = run.observe()
    stats, report = audit.stats(0.0), check(history)
    details = seed, corruption.__name__, list(audit.findings)[:3], stats.doubts
    assert (stats.verdict, stats.broken) == (verdict, broken), details
    # A drill checks the whole history at once, and must agree with the audit, which checks it as it grows.
    assert (report.verdict, report.tally) == (verdict, audit.checker.tally()), details
    read = {event.number for event in history if not hasattr(event, "at")}
    counted = [number for number in received.values() if number in read or number <= run.number(TICKS)]
    assert stats.honoured + stats.broken + stats.unchecked == stats.preconfirmations == len(counted), details
    assert stats.unchecked == sum(number not in read for number in counted), details
    assert {each.transaction for each in report.broken} <= set(map(digest, received))


@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_one_seed_of_each_corruption(corruption):
    seed = CORRUPTIONS.index(corruption)
    check_seed(seed, corruption, DIALECTS[seed % 3], (10, 1)[seed % 2])


@pytest.mark.extended
@pytest.mark.parametrize("per_block", [10, 1], ids=["2 s", "200 ms"])
@pytest.mark.parametrize("dialect", DIALECTS)
def test_every_corruption_gets_its_verdict(dialect, per_block):
    for corruption in CORRUPTIONS:
        for seed in range(8):
            check_seed(f"{seed} {dialect} {corruption.__name__}", corruption, dialect, per_block)
