"""The two properties of docs/design/admission.md, on random traffic in the queue model.

The checks use what the model's builder knows, and nothing of the ingress's state.
"""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from random import Random

import pytest

from flashblocks.admission.overload import BACKLOG_LIMIT_MIN
from flashblocks.admission.rules import Decision
from tests.admission.queue_model import GAS, KNOWN, NONCE_USED, TIP, UNDERPRICED, Model, Send, rejected_share, wait_s
from tests.support.seeds import seeds

SECONDS = 14
AHEAD_MIN = BACKLOG_LIMIT_MIN // 2  # the ingress learns of each change only with a flashblock
LARGE_BYTES = 5_000


class RandomChain(Model):
    """Crowds of any size, tip and fee cap, some of which cannot run, while the base fee and a throttle change."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        super().__init__(random.choice([40, 100]), latency_s=random.choice([0.03, 0.04, 0.05, 0.06]))
        for _ in range(3):
            self._add_crowd()
        self.load(2 * self.capacity_per_s, 0, SECONDS, self.users(lambda: TIP // 2))
        self.changed_at = 0.0
        self.unexplained: list[tuple[float, int, Send]] = []
        for at in range(4, SECONDS, 4):
            base_fee = random.choice([0, TIP, 20 * TIP])
            self.change(at, changed_at=at, base_fee=base_fee, data_bytes_max=random.choice([100, LARGE_BYTES]))

    def _add_crowd(self) -> None:
        random = self.random
        tip = TIP * random.choice([1, 2, 4, 8])
        fields = {
            "gas": GAS * random.choice([1, 1, 3, 30]),
            "fee_cap": random.choice([tip, tip + TIP, 1_000 * TIP]),
            "data_bytes": random.choice([0, 0, LARGE_BYTES]),
            "keeps_funds": random.random() < 0.8,
        }
        makers: list[Callable[[], Send]] = [
            self.users(lambda: tip, **fields),
            self.users(lambda: random.randint(tip // 2, tip), **fields),
            self.users(lambda: tip, nonce=1, **fields),
            self.wallets(1, tip=tip, **fields),
            self.wallets(10, tip=tip, **fields),
        ]
        start = random.uniform(0, SECONDS / 2)
        self.load(random.choice([10, 30, 60]), start, start + random.uniform(2, 7), random.choice(makers))

    def reject(self, send: Send, rejection: Decision | str) -> None:
        if rejection == Decision.BUSY and self.now > self.changed_at + 1.0:
            ahead = self.count_ahead(send)
            if ahead < AHEAD_MIN:
                self.unexplained.append((self.now, ahead, send))
        super().reject(send, rejection)


def cases(first: int) -> list[object]:
    extended = (pytest.param(seed, marks=pytest.mark.extended) for seed in seeds(first, 2))
    return [*extended, *(pytest.param(seed, marks=pytest.mark.release) for seed in seeds(first + 2, 20))]


def open_fault(seed: int, reason: str) -> object:
    marks = pytest.mark.extended, pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason)
    return pytest.param(seed, marks=marks)


# A transaction with more data than the recent ones is left out only because its gas does not fit.
SEED_WITH_MORE_DATA = pytest.param(308, marks=pytest.mark.extended)
MISJUDGED = [  # a builder does not say why it leaves a transaction out
    open_fault(601, "ones that cannot run count until the builder has included one that should come later"),
]


@pytest.mark.parametrize("seed", [*cases(0), SEED_WITH_MORE_DATA, *MISJUDGED])
def test_send_is_busy_only_because_of_transactions_that_can_run_and_go_before_it(seed: int) -> None:
    model = RandomChain(seed)
    highest = model.load(0.4 * model.capacity_per_s, 2, SECONDS, model.users(lambda: 100 * TIP))
    model.run(SECONDS + 1)
    assert model.unexplained[:3] == []
    assert rejected_share(highest) == 0
    assert wait_s(highest) < 0.5


def with_fees(send: Send, percent: int, client: str) -> Send:
    fees = {"tip": send.tip * percent // 100, "fee_cap": send.fee_cap * percent // 100}
    return replace(send, client=client, gas=send.gas + 1, on_rejected=lambda: None, **fees)


@pytest.mark.parametrize("seed", cases(100))
def test_replacement_or_resend_gets_the_answer_of_a_quiet_chain(seed: int) -> None:
    model = RandomChain(seed)
    random = model.random
    addresses = map("2001:db8::{}".format, count())
    used: set[bytes] = set()
    expected: list[tuple[Send, str | None]] = []

    def send_again() -> None:
        waiting = [send for send in model.pooled() if send.sent_at < model.now - 0.5 and send.sender not in used]
        if not waiting:
            return
        first = random.choice(waiting)
        used.add(first.sender)
        again, answer = random.choice(
            [
                (replace(first, client=next(addresses), on_rejected=lambda: None), KNOWN),
                (with_fees(first, 111, next(addresses)), None),
                (with_fees(first, 105, next(addresses)), UNDERPRICED),
                (with_fees(first, 100, first.client), UNDERPRICED),
            ]
        )
        expected.append((again, answer))
        model.receive(again)

    for step in range(10 * SECONDS):
        model.at(0.01 + step / 10, send_again)
    model.run(SECONDS + 1)
    answers = [(send.rejection, answer) for send, answer in expected if send.rejection != NONCE_USED]
    assert len(answers) > 50
    assert [each for each in answers if each[0] != each[1]] == []
