"""Admission in the queue model. Each rule of docs/design/admission.md has a scenario that fails without it."""

import math
from collections.abc import Callable
from functools import partial
from itertools import count, cycle
from random import Random

import pytest

from flashblocks.admission import core, overload, places, rules
from flashblocks.admission.backlog import NO_TIP, Backlog, Entry, Size
from flashblocks.admission.core import Admission
from flashblocks.admission.overload import Overload
from flashblocks.admission.places import Places
from flashblocks.admission.rules import Decision
from tests.admission.queue_model import (
    FEE_CAP,
    GAS,
    KNOWN,
    TIP,
    UNDERPRICED,
    Model,
    Send,
    included_per_s,
    rejected_share,
    since,
    wait_s,
)


def throttled_chain(seconds: float) -> tuple[Model, list[Send]]:
    """Return a chain of 40 transactions a second, and the crowd that offers it 100."""
    model = Model(40)
    return model, model.load(100, 0, seconds, model.users())


def nonces(model: Model, values: Callable[[], int], **fields: object) -> Callable[[], Send]:
    """Return a maker of one new sender's sends."""
    sender = model.new_sender()
    return lambda: Send(sender, values(), **fields)


def assert_go_first(bids: list[Send]) -> None:
    assert rejected_share(bids) == 0
    assert wait_s(bids) < 0.5


# Load that is not overload


def burst(per_s: int = 5_000, capacity_per_s: int = 100) -> None:
    """A burst of 1,000 is admitted, however slowly it is read, and so is a light load behind it."""
    model = Model(capacity_per_s)
    sends = model.load(per_s, 0, 1_000 / per_s, model.wallets(1))
    others = model.load(0.4 * capacity_per_s, 1_000 / per_s + 1, 5, model.wallets(3))
    model.run(20)
    assert rejected_share(sends) == rejected_share(others) == 0
    assert wait_s(sends + others) < math.inf


def slowly_read_burst() -> None:
    burst(per_s=330)


def small_burst_beside_blocks_on_demand() -> None:
    model = Model(100, latency_s=0.01)
    model.flashblock_s = 0.01
    sends = model.load(1_000, 0.2, 0.45, model.wallets(1))
    model.run(4)
    assert rejected_share(sends) == 0


def slow_machine(per_s: int = 100, latency_s: float = 2.0) -> None:
    """A chain that keeps up rejects nothing, however long each transaction takes."""
    model = Model(1_000, latency_s=latency_s)
    sends = model.load(per_s, 0, 6, model.users())
    model.run(10)
    assert rejected_share(sends) == 0


def failover() -> None:
    model = Model(200)
    model.change(1, capacity_per_s=0)
    model.change(3.5, capacity_per_s=200)
    sends = model.load(100, 0, 8, model.wallets(10))
    model.run(9)
    assert rejected_share(sends) == 0


def stalled_machine() -> None:
    """A light load is admitted even while the chain includes next to nothing."""
    model = Model(5)
    model.change(10, capacity_per_s=200)
    sends = model.load(20, 0, 12, model.wallets(3))
    model.run(14)
    assert rejected_share(sends) == 0


def rising_load() -> None:
    """A backlog that grows, but stays short for the chain's capacity, is not overload."""
    model = Model(1_000, latency_s=0.5)
    sends = [model.load(100 + 20 * step, step / 5, (step + 1) / 5, model.users()) for step in range(10)]
    model.run(3)
    assert model.suggested_tip() == TIP
    assert max(map(rejected_share, sends)) == 0


def rising_load_on_a_slow_machine() -> None:
    model = Model(1_000, latency_s=1.5)
    sends = model.load(5, 0, 2, model.users())
    more = model.load(38, 2, 7, model.users())
    model.run(9)
    assert rejected_share(sends + more) == 0


def beside_stalled(make: Callable[[Model], Callable[[], Send]]) -> None:
    """A stream of transactions that no builder takes does not make a chain that keeps up reject the others."""
    model = Model(1_000, latency_s=0.35)
    model.data_bytes_max = 1_000
    model.load(60, 1, 6, make(model))
    sends = model.load(80, 0, 8, model.users())
    model.run(7)
    assert model.suggested_tip() == TIP
    model.run(9)
    assert rejected_share(sends) == 0


def gaps() -> None:
    beside_stalled(lambda model: nonces(model, count(1).__next__, tip=TIP // 2))


def too_large_for_the_throttle() -> None:
    beside_stalled(lambda model: model.users(data_bytes=2_000))


def funds_are_lost() -> None:
    beside_stalled(lambda model: model.users(keeps_funds=False))


def few_pay_less_than_the_stalled() -> None:
    """One later transaction shows that the builder has passed them over."""
    model = Model(1_000)
    model.load(1_000, 0, 0.4, model.users(lambda: 2 * TIP, keeps_funds=False))
    model.load(100, 0, 5, model.users(lambda: 4 * TIP))
    sends = model.load(60, 3, 5, model.wallets(10))
    model.run(6)
    assert rejected_share(sends) == 0


def base_fee_overtakes_a_backlog() -> None:
    """The backlog counts again when the base fee has fallen."""
    model = Model(100)
    model.change(0.3, base_fee=3 * TIP)
    model.change(7, base_fee=0)
    queued = model.load(5_000, 0, 0.15, model.users(lambda: 2 * TIP, fee_cap=2 * TIP))
    sends = model.load(80, 1, 6.5, model.wallets(10))
    model.run(6.9)
    assert not model.core.overload.is_active(model.now)
    model.run(9)
    assert model.core.overload.is_active(model.now)
    model.run(16)
    assert rejected_share(queued + sends) == 0
    assert wait_s(queued) < math.inf


def gaps_are_filled_after_the_base_fee_has_risen() -> None:
    model = Model(1_000)
    model.change(0.5, base_fee=3 * TIP)
    senders = [model.new_sender() for _ in range(20)]
    gapped = (Send(sender, nonce, TIP // 2, fee_cap=TIP) for sender in senders for nonce in range(1, 21))
    model.load(4_000, 0, 0.1, gapped.__next__)
    model.load(10, 1, 3, map(Send, senders).__next__)
    sends = model.load(80, 0, 7, model.users())
    model.run(7)
    assert model.suggested_tip() == TIP
    model.run(8)
    assert rejected_share(sends) == 0


def base_fee_lowers_the_effective_tips() -> None:
    model = Model(100)
    model.change(0.3, base_fee=9 * TIP)
    model.load(5_000, 0, 0.15, model.wallets(10, tip=5 * TIP, fee_cap=10 * TIP))
    sends = model.load(80, 1, 5, model.wallets(10, tip=2 * TIP))
    model.run(6)
    assert_go_first(sends)


def heavy_sender() -> None:
    """Higher tips are treated as on a quiet chain, also a burst of them."""
    model = Model(1_500)
    heavy = model.load(1_000, 0, 0.2, model.wallets(1, tip=TIP // 1_000, gas=285 * GAS))
    heavy += model.load(30, 1, 4, model.users(lambda: TIP // 1_000, gas=285 * GAS))
    sends = model.load(300, 4.5, 7, model.users())
    batch = model.load(5_000, 4, 4.1, model.wallets(1))
    model.run(4)
    assert model.core.overload.is_active(model.now)
    model.run(8)
    assert rejected_share(sends + batch) == 0
    assert wait_s(sends + batch) < 1.0


def minimum_tip_is_raised() -> None:
    """The transactions that it leaves waiting do not prolong an overload."""
    model, _ = throttled_chain(3)
    model.change(2.7, tip_min=2 * TIP, capacity_per_s=200)
    sends = model.load(60, 3, 7.5, model.users(lambda: 2 * TIP))
    model.run(8)
    assert rejected_share(sends) == 0
    assert model.suggested_tip() == TIP


# Overload


def lasting_overload(capacity_per_s: int = 100, per_s: int = 200, wallets: int = 10, seconds: int = 10) -> None:
    """The chain stays busy, and what it accepts waits at most two seconds, apart from a first burst."""
    model = Model(capacity_per_s)
    sends = model.load(per_s, 0, seconds, model.wallets(wallets))
    model.run(seconds + 3)
    assert wait_s(since(sends, 0 if per_s < 300 else seconds / 2)) <= 2.0
    assert included_per_s(sends, 1, seconds) > 0.95 * capacity_per_s


def fast_lasting_overload() -> None:
    lasting_overload(300, 600, seconds=6)


def uneven_overload() -> None:
    """Some flashblocks shorten the backlog."""
    model = Model(50)
    for second in range(14):
        model.change(second + 0.1, capacity_per_s=125)
        model.change(second + 0.3, capacity_per_s=50)
    sends = model.load(115, 0, 14, model.users())
    model.run(25)
    assert wait_s(since(sends, 12)) < 3.0


def overloaded_slow_machine() -> None:
    """A latency above the backlog's limit does not lower the throughput further and further."""
    model = Model(150, latency_s=0.8)
    sends = model.load(280, 0, 12, model.users())
    model.run(12)
    assert included_per_s(sends, 8, 12) > 100


def throttle() -> None:
    model, crowd = throttled_chain(10)
    bids = model.load(4, 2, 10, model.users(lambda: TIP + 1))
    model.run(9)
    assert model.suggested_tip() == 1.1 * TIP
    model.run(16)
    assert_go_first(bids)
    assert wait_s(crowd) < 2.5
    assert included_per_s(crowd + bids, 1, 10) == pytest.approx(40, abs=1)
    assert model.suggested_tip() == TIP


def tightening_throttle() -> None:
    model = Model(200)
    model.change(3, capacity_per_s=40)
    model.load(280, 0, 3, model.users())
    sends = model.load(70, 3, 30, model.users())
    model.run(33)
    assert wait_s(since(sends, 27)) < 2.5


def small_transactions_fill_the_rest() -> None:
    """That does not hide a backlog of large ones."""
    model = Model(120)
    model.load(50, 0, 10, model.wallets(20, tip=2 * TIP, gas=5 * GAS))
    model.load(20, 0, 10, model.users())
    model.run(10)
    assert model.pooled_max < 200


def beside_higher_tips(make: Callable[[Model], Callable[[], Send]]) -> None:
    """Higher tips use the whole capacity. The low ones wait, are limited, and are included afterwards."""
    model = Model(40)
    low = model.load(60, 0, 20, make(model))
    high = model.load(40, 2, 20, model.users(lambda: 2 * TIP))
    model.run(32)
    assert_go_first(high)
    assert model.pooled_max < 400
    assert wait_s(low) < math.inf


def low_tips_wait() -> None:
    beside_higher_tips(Model.users)


def failover_during_overload() -> None:
    model, crowd = throttled_chain(10)
    model.change(4, capacity_per_s=0)
    model.change(5, capacity_per_s=40)
    bids = model.load(4, 2, 10, model.users(lambda: 2 * TIP))
    model.run(14)
    assert rejected_share(bids) == 0
    assert wait_s(crowd) < 4.0


def flooding_sender() -> None:
    model = Model(40)
    flood = model.load(200, 0, 6, model.wallets(1))
    others = model.load(10, 0, 6, model.users())
    model.run(7)
    assert rejected_share(others) == 0
    assert rejected_share(flood) > 0.5


def sender_floods_a_chain_of_few_transactions() -> None:
    model = Model(15)
    model.load(60, 0, 30, model.wallets(1))
    others = model.load(3, 0, 30, model.users())
    model.run(31)
    assert rejected_share(others) == 0


def lower_tips_wait_with_a_place() -> None:
    """They leave the places of those who pay the flood's tip."""
    model = Model(200)
    model.load(40, 0, 25, model.wallets(1, tip=2 * TIP, gas=20 * GAS))
    model.load(20, 0, 25, model.users())
    others = model.load(10, 0, 25, model.users(lambda: 2 * TIP))
    model.run(26)
    assert rejected_share(others) == 0


def base_fee_falls_during_a_flood() -> None:
    """Each fall raises the effective tip of a fixed gas price, but does not let the flood outbid itself."""
    model = Model(200)
    for block in range(8):
        model.change(2 * block + 0.1, base_fee=(100 - block) * TIP)
    model.load(600, 0, 16, model.wallets(1, tip=200 * TIP, fee_cap=200 * TIP))
    others = model.load(20, 0, 16, model.users(lambda: 200 * TIP, fee_cap=200 * TIP))
    model.run(17)
    assert rejected_share(others) == 0
    assert wait_s(since(others, 10), 0.5) < 1.5


def senders_wait_behind_a_burst() -> None:
    model = Model(40)
    model.load(5_000, 0, 0.2, model.wallets(1))
    others = model.load(25, 0, 15, model.users())
    model.run(16)
    assert rejected_share(others) == 0


def sender_that_ignores_rejections() -> None:
    """Its later nonces are rejected too, mostly without decoding, and also when the overload is over."""
    model = Model(40)
    make = nonces(model, count().__next__)
    model.load(100, 0, 6, model.users())
    flood = model.load(100, 0, 6, make)
    late = model.load(1, 12, 13, make)
    model.run(15)
    assert wait_s(flood) < math.inf
    assert late[0].rejection == Decision.NONCE_GAP


def gap_during_overload() -> None:
    model, _ = throttled_chain(5)
    gapped = model.load(10, 3, 4, nonces(model, count(1).__next__, tip=1_000 * TIP))
    model.run(5)
    assert {send.rejection for send in gapped} == {Decision.NONCE_GAP}


def gap_is_filled_during_overload() -> None:
    model, _ = throttled_chain(5)
    make = nonces(model, iter([4, 2, 3, 1, 0]).__next__)
    gapped = model.load(10, 0, 0.1, make)
    fillers = model.load(3, 3, 4.4, make)
    model.run(9)
    assert rejected_share(gapped + fillers) == 0
    assert wait_s(gapped) < math.inf


def bids_arrive_out_of_order() -> None:
    model, _ = throttled_chain(5)
    bids = model.load(30, 3, 3.1, nonces(model, iter([2, 1, 0]).__next__, tip=2 * TIP))
    model.run(5)
    assert_go_first(bids)


# Fees


def replacement() -> None:
    model, crowd = throttled_chain(5)

    def replace() -> Send:
        newest = next(send for send in reversed(crowd) if send.is_accepted and send.sender not in replaced)
        replaced.add(newest.sender)
        return Send(newest.sender, tip=TIP + TIP // 10, fee_cap=2 * FEE_CAP, client=newest.client)

    replaced: set[bytes] = set()
    bids = model.load(4, 3, 5, replace)
    model.run(6)
    assert_go_first(bids)


def send_again(answer: str | None, **changes: object) -> None:
    """Users send again while their transaction waits behind higher tips."""
    model = Model(40)
    firsts = model.load(50, 0.5, 0.7, model.users(lambda: TIP // 2))
    model.load(100, 0, 5, model.users())
    model.run(2)
    sends = [Send(**{"sender": each.sender, "tip": each.tip, "client": each.client, **changes}) for each in firsts]
    for number, send in enumerate(sends):
        model.at(3 + 0.11 * number, partial(model.receive, send))
    model.run(5)
    assert {send.rejection for send in sends} == {answer}


def cancel_from_another_address() -> None:
    send_again(None, tip=TIP * 5 // 8, fee_cap=2 * FEE_CAP, client="192.0.2.2")


def resend() -> None:
    send_again(KNOWN, client="192.0.2.2")


def replacement_with_the_same_fees() -> None:
    send_again(UNDERPRICED, gas=2 * GAS)


def cancel_beside_a_flood() -> None:
    model = Model(40)
    firsts = model.load(50, 0.5, 0.7, model.users(lambda: TIP // 2, fee_cap=FEE_CAP // 2))
    model.load(100, 0, 2, model.users())
    model.load(1_000, 2, 5, model.users())
    model.run(2)
    cancels = model.load(7, 3, 4.4, (Send(each.sender, tip=TIP * 5 // 8) for each in firsts).__next__)
    model.run(5)
    assert rejected_share(cancels) == 0


def crowd_pays_the_suggestion(margin: float = 1.0) -> None:
    """The suggestion rises once. Those who were admitted before that wait until the crowd has left."""
    model = Model(60)
    crowd = model.load(150, 0, 14, model.users(lambda: int(margin * model.suggested_tip())))
    bids = model.load(4, 2, 14, model.users(lambda: int(2 * margin**2 * TIP)))
    model.run(22)
    assert TIP < max(send.tip for send in crowd) <= 1.1 * margin**2 * TIP
    assert wait_s(since(crowd, 6)) < 2.0
    assert wait_s(crowd) < math.inf
    assert_go_first(bids)
    assert model.suggested_tip() == TIP


def crowd_keeps_raising_its_bids(factor_per_s: float = 1.2) -> None:
    """Each of its transactions goes before all that wait, so all are admitted, and included when it has left."""
    model = Model(80)
    crowd = model.load(200, 0, 12, model.users(lambda: int(TIP * factor_per_s**model.now)))
    bids = model.load(4, 2, 12, model.users(lambda: int(2 * TIP * factor_per_s**model.now)))
    model.run(12)
    assert model.suggested_tip() > factor_per_s**6 * TIP
    model.run(32)
    assert rejected_share(crowd) == 0
    assert wait_s(crowd) < math.inf
    assert_go_first(bids)


def highest_tip_in_a_gas_war(seconds: int = 20) -> None:
    """Wallets send two transactions each, with a little more than any that waits, during the war and after it."""
    model = Model(40)
    random = Random(1)
    model.load(100, 0, seconds, model.users(lambda: int(model.suggested_tip() * random.uniform(1, 3))))
    pairs = []

    def pay() -> None:
        tip = max((send.tip for send in model.pooled()), default=TIP) * 21 // 20
        pairs.append(model.load(50, model.now, model.now + 0.04, model.wallets(1, tip=tip)))

    for step in range(2 * seconds + 20):
        model.at(step / 2, pay)
    model.run(seconds + 11)
    assert rejected_share([send for pair in pairs for send in pair]) == 0


def crowd_raises_its_tip_in_steps(seconds: int = 90) -> None:
    """Each step leaves about a limit's worth waiting, and no more."""
    model = Model(50)
    model.load(100, 0, seconds, model.users(lambda: int(TIP * 1.1 ** (model.now // 10))))
    bids = model.load(1, 0, seconds, model.users(lambda: 1_000 * TIP))
    model.run(seconds + 1)
    assert model.pooled_max < 65 * seconds / 10
    assert_go_first(bids)


def crowd_of_large_transactions() -> None:
    """Without a gas war, they do not use up the 64 MiB of an ingress."""
    model = Model(20)
    model.load(60, 0, 40, model.users(data_bytes=128_000))
    model.run(41)
    assert model.pooled_max * 128_000 < 44 << 20


def lowest_bids_are_rejected() -> None:
    model = Model(40)
    random = Random(0)
    crowd = model.load(100, 0, 25, model.users(lambda: random.randint(TIP, 4 * TIP)))
    model.run(26)
    late = since(crowd, 20)
    assert_go_first([send for send in late if send.tip > 3.5 * TIP])
    assert rejected_share([send for send in late if send.tip < 2 * TIP]) > 0.9


def throttle_tightens_during_an_auction() -> None:
    model = Model(250)
    model.change(8, capacity_per_s=40)
    random = Random(0)
    model.load(290, 0, 2, model.users())
    model.load(290, 2, 8, model.users(lambda: random.randint(2 * TIP, 3 * TIP)))
    model.load(100, 8, 9, model.users(lambda: random.randint(2 * TIP, 3 * TIP)))
    bids = model.load(4, 2, 14, model.users(lambda: 6 * TIP))
    model.run(15)
    assert_go_first(bids)


def bids_exceed_a_new_throttle() -> None:
    """The limit follows the throttle before the bids have waited long."""
    model = Model(400)
    model.change(6, capacity_per_s=50)
    model.load(520, 0, 8, model.users())
    bids = model.load(100, 8, 18, model.users(lambda: 2 * TIP))
    model.run(24)
    assert wait_s(bids) < 2.5


def crowd_of_bidders_leaves() -> None:
    """Tips below theirs are bids again."""
    model = Model(100)
    model.load(5_000, 0, 0.16, model.wallets(1, tip=TIP // 2))
    model.load(200, 1, 4, model.wallets(10, tip=4 * TIP))
    batch = model.load(5_000, 8, 8.02, model.wallets(1))
    model.run(10)
    assert rejected_share(batch) == 0


def beside_false_bids(make: Callable[[Model], Callable[[], Send]]) -> list[Send]:
    """Return the false bids, which have not raised the tip that others need."""
    model, _ = throttled_chain(6)
    false_bids = model.load(50, 2, 6, make(model))
    bids = model.load(4, 2, 6, model.users(lambda: TIP + 1))
    model.run(6)
    assert model.suggested_tip() == 1.1 * TIP
    model.run(7)
    assert_go_first(bids)
    return false_bids


def bids_behind_a_gap() -> None:
    false_bids = beside_false_bids(lambda model: model.users(lambda: 1_000 * TIP, nonce=1))
    assert rejected_share(false_bids) == 1


def bids_behind_a_low_tip() -> None:
    """A builder takes a sender's transactions in order, so they cannot go first."""

    def make(model: Model) -> Callable[[], Send]:
        senders = [model.new_sender() for _ in range(10)]
        turns = cycle(senders)
        next_nonces = {sender: count(1) for sender in senders}
        model.load(100, 1.0, 1.1, lambda: Send(next(turns), tip=1))
        return lambda: Send(sender := next(turns), next(next_nonces[sender]), 1_000 * TIP)

    beside_false_bids(make)


def bids_that_no_builder_takes() -> None:
    beside_false_bids(lambda model: model.users(lambda: 1_000 * TIP, keeps_funds=False))


def never(*_: object, **__: object) -> bool:
    return False


def rank_by_own_tip(self: Backlog, sender: bytes, nonce: int, tip: int, *, is_next: bool) -> int:
    return tip if is_next or self.is_executable(sender, nonce - 1) else NO_TIP


def with_capacity(*, keeps_highest: bool) -> Callable[..., None]:
    update = Overload._update_capacity
    return lambda self, **_: update(self, keeps_highest=keeps_highest)


def only_rank_again(self: Overload, now: float, base_fee: int) -> None:
    self._backlog.set_base_fee(now, base_fee)


def is_limited(self: Overload, now: float) -> bool:
    return now < self._limited_until


def with_congested_tip(choose: Callable[[int, int], int]) -> Callable[..., None]:
    """Return an `on_included` that keeps the old or the new congested tip during an overload."""
    on_included = Overload.on_included

    def replacement(self: Overload, now: float, included: list[Entry]) -> None:
        before = self._floor(now)
        on_included(self, now, included)
        if before != NO_TIP:
            self._congested_tip = choose(before, self._congested_tip)

    return replacement


def with_largest(size: Size) -> Callable[..., None]:
    exclude = Backlog.exclude_passed_over
    return lambda self, now, included, _: exclude(self, now, included, size)


RULES = {
    # The scenario, and what switches the rule off.
    "executable: no gap": (gaps, (Backlog, "_rank", lambda _, sender, nonce, tip, is_next: tip)),
    "executable: pays the base fee": (base_fee_overtakes_a_backlog, (Backlog, "set_base_fee", never)),
    "executable: not passed over": (too_large_for_the_throttle, (Backlog, "exclude_passed_over", never)),
    "executable: passed over by small ones": (
        small_transactions_fill_the_rest,
        (Backlog, "exclude_passed_over", with_largest(Size(0, 0))),
    ),
    "rank: lowest tip of a sender": (bids_behind_a_low_tip, (Backlog, "_rank", rank_by_own_tip)),
    "overload: above the limit": (rising_load, (overload, "BACKLOG_S_MAX", 0.0)),
    "overload: growing": (throttle, (Overload, "_is_growing", never)),
    "overload: growing for long": (small_burst_beside_blocks_on_demand, (overload, "FLASHBLOCK_S_MIN", 0.0)),
    "overload: standing": (uneven_overload, (Overload, "_is_standing", never)),
    "overload: standing, unless small": (slow_machine, (overload, "STEADY_BACKLOG_MAX", 0)),
    "overload: not a burst": (slowly_read_burst, (Overload, "_is_burst", never)),
    "overload: a burst is fast": (lasting_overload, (overload, "BURST_PER_S_MIN", 100)),
    "overload: a burst ends": (fast_lasting_overload, (overload, "BURST_TRANSACTIONS_MAX", 10**6)),
    "overload: ends": (throttle, (overload, "RECOVER_AFTER_S", math.inf)),
    "congested tip: limits the overload": (heavy_sender, (Overload, "is_outbid_by", never)),
    "congested tip: follows the base fee": (base_fee_falls_during_a_flood, (Overload, "set_base_fee", only_rank_again)),
    "congested tip: rises": (crowd_pays_the_suggestion, (Overload, "on_included", with_congested_tip(min))),
    "congested tip: falls": (crowd_of_bidders_leaves, (Overload, "on_included", with_congested_tip(max))),
    "room: least limit": (rising_load_on_a_slow_machine, (overload, "BACKLOG_LIMIT_MIN", 0)),
    "room: highest capacity": (
        overloaded_slow_machine,
        (Overload, "_update_capacity", with_capacity(keeps_highest=False)),
    ),
    "room: lower capacity": (tightening_throttle, (Overload, "_update_capacity", with_capacity(keeps_highest=True))),
    "places: share": (burst, (places, "CAPACITY_SHARE", 0.0)),
    "places: minimum": (stalled_machine, (places, "PLACES_MIN", 1)),
    "places: new senders": (flooding_sender, (Places, "has_place", never)),
    "places: limited wait": (low_tips_wait, (places, "STEADY_BACKLOG_MAX", 10**6)),
    "nonces: gap during overload": (gap_during_overload, (Overload, "is_active", never)),
    "nonces: gap after a rejection": (sender_that_ignores_rejections, (Admission, "_was_rejected", never)),
    "nonces: hold": (bids_arrive_out_of_order, (core, "HELD_TRANSACTIONS_MAX", 0)),
    "nonces: replacing, or filling a gap": (gap_is_filled_during_overload, (rules, "RULES", rules.RULES[1:])),
    "suggestion: ends with the demand": (minimum_tip_is_raised, (Overload, "is_active", is_limited)),
    "suggestion: only large changes": (crowd_pays_the_suggestion, (overload, "TIP_CHANGE_FACTOR_MIN", 1)),
}
QUICK = (
    throttle,
    highest_tip_in_a_gas_war,
    failover,
    replacement,
    cancel_from_another_address,
    flooding_sender,
    gap_during_overload,
    bids_arrive_out_of_order,
)
OTHERS = (
    funds_are_lost,
    gaps_are_filled_after_the_base_fee_has_risen,
    base_fee_lowers_the_effective_tips,
    few_pay_less_than_the_stalled,
    sender_floods_a_chain_of_few_transactions,
    senders_wait_behind_a_burst,
    cancel_beside_a_flood,
    resend,
    replacement_with_the_same_fees,
    lower_tips_wait_with_a_place,
    crowd_keeps_raising_its_bids,
    crowd_raises_its_tip_in_steps,
    crowd_of_large_transactions,
    lowest_bids_are_rejected,
    throttle_tightens_during_an_auction,
    bids_exceed_a_new_throttle,
    failover_during_overload,
    bids_behind_a_gap,
    bids_that_no_builder_takes,
)
EXTENDED = dict.fromkeys(each for each in (*(scenario for scenario, _ in RULES.values()), *OTHERS) if each not in QUICK)


@pytest.mark.parametrize("scenario", [*QUICK, *(pytest.param(each, marks=pytest.mark.extended) for each in EXTENDED)])
def test_scenario(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.extended
@pytest.mark.parametrize("rule", RULES)
def test_scenario_fails_without_its_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, switch = RULES[rule]
    monkeypatch.setattr(*switch)
    with pytest.raises(AssertionError):
        scenario()


@pytest.mark.release
@pytest.mark.parametrize(
    "scenario",
    [
        *(partial(burst, *rates) for rates in ((1_000, 100), (1_000, 500), (500, 150))),
        *(partial(slow_machine, *load) for load in ((5, 3.0), (300, 0.6))),
        *(partial(lasting_overload, *rates) for rates in ((140, 280), (500, 1_000))),
        *(partial(lasting_overload, 350, 400, wallets, 25) for wallets in (1, 10, 100)),
        *(partial(lasting_overload, 300, 800, wallets, 25) for wallets in (1, 10, 100)),
        *(partial(lasting_overload, *rates, seconds=25) for rates in ((200, 400), (300, 320), (200, 1_000))),
        partial(crowd_pays_the_suggestion, margin=1.5),
        partial(crowd_raises_its_tip_in_steps, seconds=180),
        *(partial(crowd_keeps_raising_its_bids, factor) for factor in (1.01, 2.0)),
    ],
    ids=lambda each: f"{each.func.__name__}{each.args}",
)
def test_scenario_at_other_rates(scenario: Callable[[], None]) -> None:
    scenario()
