"""Tests of the outbox: an accepted transaction is forwarded until a block includes it, despite any failures."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.execution.pool.validation import DROPPED_PREFIX
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import Action, ForwardAction, LookUpReceiptAction, ReplyAction, ReportRemovalAction
from flashblocks.ingress.outbox import DROPPED_REMEMBERED_MAX, PRUNE_AFTER_BLOCKS, RESEND_AFTER_S, Outbox
from flashblocks.ingress.rejections import DROPPED_BY_OPERATOR, Rejection
from flashblocks.ingress.target_queues import BATCH_BYTES_MAX, BATCH_TRANSACTIONS_MAX
from flashblocks.ingress.transaction_table import OutboxLimits
from tests.ingress.transactions import transaction
from tests.support.state_machines import state_machine_test

TARGETS = ("builder-0", "el-0", "el-1")


def enqueue_and_flush(outbox: Outbox, now: float, tx: Transaction) -> list[Action]:
    return outbox.enqueue(now, tx) + outbox.flush(now)


def forwarded_batches(actions: list[Action]) -> dict[str, tuple[bytes, ...]]:
    return {action.target: action.hashes for action in actions if isinstance(action, ForwardAction)}


def replies(actions: list[Action]) -> list[ReplyAction]:
    return [action for action in actions if isinstance(action, ReplyAction)]


def test_forwards_to_every_target_and_replies_on_first_acceptance() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    assert forwarded_batches(enqueue_and_flush(outbox, 0.0, tx)) == dict.fromkeys(TARGETS, (tx.hash,))
    assert replies(outbox.on_response(0.1, "el-0", {tx.hash: None})) == [ReplyAction(tx.hash, None)]
    assert replies(outbox.on_response(0.1, "builder-0", {tx.hash: Rejection(-32000, "nonce too low")})) == []
    assert len(outbox.table) == 1


def test_transaction_that_only_a_removed_target_had_goes_to_the_remaining_and_the_new_targets() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-0")
    enqueue_and_flush(outbox, 0.0, tx)
    outbox.on_response(0.0, "builder-0", {tx.hash: None})
    assert forwarded_batches(outbox.set_targets(0.1, ["el-0", "el-2"])) == {"el-0": (tx.hash,), "el-2": (tx.hash,)}
    assert outbox.router.active_builder is None


def test_forwards_to_active_builder_first_and_broadcasts_if_not_included() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    preconfirmed = transaction(0, 0)
    left = transaction(1, 0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    assert outbox.on_target_building(0.0, "builder-0") == []
    assert forwarded_batches(enqueue_and_flush(outbox, 0.0, preconfirmed)) == {"builder-0": (preconfirmed.hash,)}
    assert replies(outbox.on_response(0.1, "builder-0", {preconfirmed.hash: None})) == [
        ReplyAction(preconfirmed.hash, None)
    ]
    enqueue_and_flush(outbox, 0.1, left)
    outbox.on_response(0.2, "builder-0", {left.hash: None})
    outbox.on_included(7, [preconfirmed.hash])
    assert forwarded_batches(outbox.tick(1.0)) == {}
    assert forwarded_batches(outbox.tick(1.2)) == {"el-0": (left.hash,), "el-1": (left.hash,)}


def test_slow_inclusion_delays_broadcast_and_resend() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0, resend_after_s=4.0)
    preconfirmed = transaction(0, 0)
    left = transaction(1, 0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-0")
    for tx in (preconfirmed, left):
        enqueue_and_flush(outbox, 0.0, tx)
        outbox.on_response(0.0, "builder-0", {tx.hash: None})
    outbox.on_preconfirmed(0.9, 7, [preconfirmed.hash])
    assert forwarded_batches(outbox.tick(2.7)) == {}
    assert forwarded_batches(outbox.tick(2.9)) == {"el-0": (left.hash,), "el-1": (left.hash,)}
    for target in ("el-0", "el-1"):
        outbox.on_response(2.9, target, {left.hash: None})
    assert forwarded_batches(outbox.tick(5.7)) == {}
    assert forwarded_batches(outbox.tick(5.9)) == dict.fromkeys(TARGETS, (left.hash,))


def test_unlinked_target_receives_transactions_immediately() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    for target in ("builder-0", "el-0"):
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-0")
    assert forwarded_batches(enqueue_and_flush(outbox, 0.0, tx)) == {"builder-0": (tx.hash,), "el-1": (tx.hash,)}


def test_forwards_to_all_targets_when_builder_is_silent() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-0")
    outbox.tick(11.0)
    assert forwarded_batches(enqueue_and_flush(outbox, 11.0, tx)) == dict.fromkeys(TARGETS, (tx.hash,))


@pytest.mark.parametrize("how", ["builder dies", "builder changes", "builder rejects"])
def test_broadcasts_immediately_when_builder_fails_or_changes(how: str) -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-0")
    enqueue_and_flush(outbox, 0.0, tx)
    if how == "builder dies":
        assert forwarded_batches(outbox.on_target_down(0.1, "builder-0")) == {"el-0": (tx.hash,), "el-1": (tx.hash,)}
    elif how == "builder changes":
        assert forwarded_batches(outbox.on_target_building(0.1, "el-0")) == {"el-0": (tx.hash,)}
    else:
        actions = outbox.on_response(0.1, "builder-0", {tx.hash: Rejection(-32000, "txpool is full")})
        assert forwarded_batches(actions) == {"el-0": (tx.hash,), "el-1": (tx.hash,)}
        assert replies(actions) == []


def test_rejection_by_all_targets_replies_with_first_error() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    first = Rejection(-32000, "insufficient funds")
    other = Rejection(-32000, "other")
    assert outbox.on_response(0.1, "el-1", {tx.hash: first}) == []
    assert outbox.on_response(0.1, "el-0", {tx.hash: other}) == []
    assert outbox.on_response(0.1, "builder-0", {tx.hash: other}) == [
        ReplyAction(tx.hash, first),
        ReportRemovalAction(tx.hash, "refused"),
    ]
    assert len(outbox.table) == 0


def test_unincludable_transaction_is_dropped_with_its_reason() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0, resend_after_s=1.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    for target in TARGETS:
        outbox.on_response(0.1, target, {tx.hash: None})
    assert forwarded_batches(outbox.tick(1.0)) == dict.fromkeys(TARGETS, (tx.hash,))
    detail = Rejection(-32000, "transaction dropped: its result has 900000 bytes, limit 524288")
    assert outbox.on_response(1.1, "builder-0", {tx.hash: detail}) == [
        ReportRemovalAction(tx.hash, "refused", detail.message)
    ]
    assert outbox.validate(tx) == detail
    assert outbox.drop_reasons == {tx.hash: detail.message}


def test_already_known_counts_as_accepted() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    results = {tx.hash: Rejection(-32000, "already known")}
    assert replies(outbox.on_response(0.1, "el-0", results)) == [ReplyAction(tx.hash, None)]


def test_batch_without_response_is_resent_in_order() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    one = transaction(0, 0)
    two = transaction(0, 1)
    enqueue_and_flush(outbox, 0.0, one)
    enqueue_and_flush(outbox, 0.0, two)
    assert "el-0" not in forwarded_batches(outbox.on_no_response(0.1, "el-0"))
    assert forwarded_batches(outbox.tick(0.35)) == {"el-0": (one.hash, two.hash)}


def test_restarted_target_receives_all_transactions_immediately() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    one, two, three = (transaction(0, nonce) for nonce in range(3))
    for tx in (one, two):
        enqueue_and_flush(outbox, 0.0, tx)
        for target in TARGETS:
            outbox.on_response(0.0, target, {tx.hash: None})
    outbox.on_included(7, [one.hash])
    enqueue_and_flush(outbox, 0.5, three)
    outbox.on_no_response(0.6, "builder-0")
    assert forwarded_batches(outbox.on_target_up(0.61, "builder-0")) == {"builder-0": (two.hash, three.hash)}


def test_unincluded_transaction_is_resent() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0, resend_after_s=4.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    for target in TARGETS:
        outbox.on_response(0.0, target, {tx.hash: None})
    assert outbox.tick(3.9) == []
    assert forwarded_batches(outbox.tick(4.0)) == dict.fromkeys(TARGETS, (tx.hash,))


def outbox_with_accepted(tx: Transaction) -> Outbox:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    enqueue_and_flush(outbox, 0.0, tx)
    for target in TARGETS:
        outbox.on_response(0.0, target, {tx.hash: None})
    outbox.tick(4.0)
    return outbox


def reject_at_all_targets(outbox: Outbox, tx: Transaction, text: str) -> list[Action]:
    return [each for one in TARGETS for each in outbox.on_response(4.0, one, {tx.hash: Rejection(-32000, text)})]


@pytest.mark.parametrize(("number", "reason"), [(7, "included"), (None, "refused")])
def test_used_nonce_triggers_receipt_lookup_before_removal(number: int | None, reason: str) -> None:
    tx = transaction(0, 0)
    outbox = outbox_with_accepted(tx)
    assert reject_at_all_targets(outbox, tx, "nonce too low: next nonce 1, tx nonce 0") == [
        LookUpReceiptAction(tx.hash)
    ]
    assert outbox.table.next_nonce(tx.sender, 0) == 1
    detail = "another transaction has used nonce 0" if number is None else ""
    assert outbox.on_receipt_lookup(tx.hash, number) == [ReportRemovalAction(tx.hash, reason, detail)]  # type: ignore[arg-type]
    assert outbox.table.next_nonce(tx.sender, 0) == 0
    assert outbox.on_receipt_lookup(tx.hash, number) == []


def test_accepted_transaction_survives_transient_but_not_permanent_rejection() -> None:
    tx = transaction(0, 0)
    outbox = outbox_with_accepted(tx)
    assert reject_at_all_targets(outbox, tx, "insufficient funds for gas * price + value: balance 0") == []
    assert forwarded_batches(outbox.tick(8.0)) == dict.fromkeys(TARGETS, (tx.hash,)), "the sender may be funded by now"
    assert reject_at_all_targets(outbox, tx, "exceeds block gas limit") == [
        ReportRemovalAction(tx.hash, "refused", "exceeds block gas limit")
    ]
    enqueue_and_flush(outbox, 9.0, tx)
    assert outbox.drop_reasons == {}, "resending clears the drop reason"


def test_replaced_transaction_is_restored_when_replacement_is_rejected() -> None:
    old = transaction(0, 0, tip=1)
    new = transaction(0, 0, tip=2 * 10**9)
    outbox = outbox_with_accepted(old)
    reject_at_all_targets(outbox, old, "already known")  # complete the in-flight batch
    assert not [each for each in enqueue_and_flush(outbox, 5.0, new) if isinstance(each, ReportRemovalAction)], (
        "no pool has accepted the replacement yet"
    )
    assert [
        each for each in reject_at_all_targets(outbox, new, "insufficient funds") if not isinstance(each, ForwardAction)
    ] == [
        ReplyAction(new.hash, Rejection(-32000, "insufficient funds")),
        ReportRemovalAction(new.hash, "refused"),
    ]
    outbox.check()
    assert outbox.table.hashes_by_nonce(old.sender) == [old.hash]
    assert outbox.drop_reasons == {}


def test_sealed_transaction_is_removed_and_unsealed_preconfirmation_is_resent() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    one = transaction(0, 0)
    two = transaction(1, 0)
    for tx in (one, two):
        enqueue_and_flush(outbox, 0.0, tx)
    for target in TARGETS:
        outbox.on_response(0.0, target, {one.hash: None})
        outbox.on_response(0.0, target, {two.hash: None})
    assert outbox.on_included(7, [one.hash, two.hash]) == []
    assert outbox.tick(5.0) == []
    actions = outbox.on_sealed(6.0, 7, [one.hash])
    assert actions[0] == ReportRemovalAction(one.hash, "included")
    assert forwarded_batches(actions) == dict.fromkeys(TARGETS, (two.hash,))


def test_reply_timeout_without_responses_accepts_transaction() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    assert outbox.on_reply_timeout(tx.hash) == [ReplyAction(tx.hash, None)]
    assert len(outbox.table) == 1
    assert outbox.on_reply_timeout(tx.hash) == []


def test_reply_timeout_with_only_rejections_rejects_transaction() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    tx = transaction(0, 0)
    enqueue_and_flush(outbox, 0.0, tx)
    rejection = Rejection(-32000, "exceeds block gas limit")
    outbox.on_response(0.1, "el-0", {tx.hash: rejection})
    assert outbox.on_reply_timeout(tx.hash) == [
        ReplyAction(tx.hash, rejection),
        ReportRemovalAction(tx.hash, "refused"),
    ]


def test_batch_size_is_bounded_and_one_batch_is_in_flight() -> None:
    outbox = Outbox(("only",), OutboxLimits(per_sender_max=1_000), batch_interval_s=0.0)
    first = enqueue_and_flush(outbox, 0.0, transaction(0, 0))
    assert forwarded_batches(first) == {"only": (transaction(0, 0).hash,)}
    for nonce in range(1, BATCH_TRANSACTIONS_MAX + 31):
        assert enqueue_and_flush(outbox, 0.0, transaction(0, nonce)) == []
    batch = forwarded_batches(outbox.on_response(0.1, "only", {transaction(0, 0).hash: None}))["only"]
    assert batch == tuple(transaction(0, nonce).hash for nonce in range(1, BATCH_TRANSACTIONS_MAX + 1))


def test_batch_interval_grows_batches_under_load() -> None:
    outbox = Outbox(("only",), batch_interval_s=0.02)
    first, *more = (transaction(0, nonce) for nonce in range(4))
    assert forwarded_batches(enqueue_and_flush(outbox, 0.0, first)) == {"only": (first.hash,)}
    assert outbox.on_response(0.005, "only", {first.hash: None}) == [ReplyAction(first.hash, None)]
    for tx in more:
        assert enqueue_and_flush(outbox, 0.01, tx) == []
    assert outbox.queues.next_flush_at() == 0.02
    assert outbox.flush(0.019) == []
    assert forwarded_batches(outbox.flush(0.02)) == {"only": tuple(tx.hash for tx in more)}
    assert outbox.queues.next_flush_at() is None


def test_replacement_rules_and_capacity_limits() -> None:
    outbox = Outbox(TARGETS, OutboxLimits(per_sender_max=2, transactions_max=3), batch_interval_s=0.0)
    cheap = transaction(0, 0, tip=1)
    expensive = transaction(0, 0, tip=2 * 10**9)
    enqueue_and_flush(outbox, 0.0, cheap)
    assert outbox.validate(cheap) == Rejection(-32000, "already known", "ingress")
    assert outbox.validate(transaction(0, 0, tip=2)) == Rejection(
        -32000, "replacement transaction underpriced", "ingress"
    )
    assert outbox.validate(expensive) is None
    enqueue_and_flush(outbox, 0.1, expensive)
    assert outbox.on_reply_timeout(expensive.hash) == [
        ReplyAction(expensive.hash, None),
        ReportRemovalAction(cheap.hash, "replaced", f"replaced by 0x{expensive.hash.hex()}"),
    ]
    enqueue_and_flush(outbox, 0.1, transaction(0, 1))
    limited = outbox.validate(transaction(0, 2))
    assert limited is not None and limited.message.startswith("account limit exceeded")
    enqueue_and_flush(outbox, 0.1, transaction(1, 0))
    assert outbox.validate(transaction(2, 0)) == Rejection(-32000, "txpool is full", "capacity")
    assert outbox.table.next_nonce(expensive.sender, 0) == 2
    assert outbox.table.queued_cost(expensive.sender, 1) == 21_000 * expensive.max_fee_per_gas + 5


@pytest.mark.parametrize("limit", [{"per_sender_max": 2}, {"transactions_max": 2}, {"size_bytes_max": 250}])
def test_preconfirmed_transactions_count_against_no_limit_and_cannot_be_replaced(limit) -> None:
    outbox = Outbox(TARGETS, OutboxLimits(**{"size_bytes_max": 1 << 20, **limit}), batch_interval_s=0.0)
    sent = [transaction(0, nonce, tip=1) for nonce in range(4)]
    for each in sent[:2]:
        enqueue_and_flush(outbox, 0.0, each)
    assert outbox.validate(sent[2]) is not None
    outbox.on_included(1, [sent[0].hash])
    assert outbox.validate(sent[2]) is None
    enqueue_and_flush(outbox, 0.1, sent[2])
    assert outbox.validate(sent[3]) is not None
    assert outbox.validate(transaction(0, 0, tip=2 * 10**9)).message == "nonce too low: next nonce 1, tx nonce 0"
    outbox.check()


def test_operator_drop_stops_forwarding_and_replies_to_waiting_sender() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    replied, waiting, preconfirmed = (transaction(0, nonce) for nonce in range(3))
    for each in (replied, waiting, preconfirmed):
        enqueue_and_flush(outbox, 0.0, each)
    outbox.on_response(0.1, "el-0", {replied.hash: None})
    outbox.on_included(1, (preconfirmed.hash,))
    assert outbox.table.hashes_by_nonce(waiting.sender) == [replied.hash, waiting.hash, preconfirmed.hash]
    assert outbox.drop((replied.hash, waiting.hash, preconfirmed.hash, b"unknown")) == [
        ReportRemovalAction(replied.hash, "dropped", DROPPED_BY_OPERATOR.message),
        ReplyAction(waiting.hash, DROPPED_BY_OPERATOR),
        ReportRemovalAction(waiting.hash, "dropped", DROPPED_BY_OPERATOR.message),
    ]
    outbox.check()
    assert outbox.table.next_nonce(waiting.sender, 0) == 0
    assert forwarded_batches(outbox.on_no_response(5.0, "el-1")) == {}
    assert forwarded_batches(outbox.on_target_up(5.0, "builder-0")) == {}
    assert forwarded_batches(outbox.on_sealed(6.0, 1, ())) == {"el-1": (preconfirmed.hash,)}, (
        "a preconfirmed transaction is not dropped"
    )


def test_byte_limits_apply_and_heaviest_sender_is_evicted() -> None:
    outbox = Outbox(TARGETS, OutboxLimits(size_bytes_max=10_000, size_bytes_per_sender_max=8_000), batch_interval_s=0.0)
    flood = [transaction(0, 5 + nonce, size_bytes=1_800) for nonce in range(4)]
    for each in flood:
        assert outbox.validate(each) is None
        enqueue_and_flush(outbox, 0.0, each)
    rejection = outbox.validate(transaction(0, 10, size_bytes=1_800))
    assert rejection is not None and rejection.message.startswith("account limit exceeded: 9")
    assert outbox.validate(transaction(0, 5, tip=2 * 10**9, size_bytes=1_800)) is None, (
        "a replacement frees the old transaction's bytes"
    )
    outbox.on_response(0.1, "el-0", {flood[0].hash: None})
    outbox.on_response(0.1, "el-0", {each.hash: None for each in flood})
    enqueue_and_flush(outbox, 0.2, transaction(1, 0, size_bytes=1_800))
    assert outbox.validate(transaction(2, 0, size_bytes=2_000)) == Rejection(-32000, "txpool is full", "capacity")
    honest = transaction(2, 0, size_bytes=700)
    assert outbox.validate(honest) is None
    actions = enqueue_and_flush(outbox, 0.3, honest)
    evicted = [each.hash for each in actions if isinstance(each, ReportRemovalAction) and each.reason == "crowded out"]
    assert evicted == [flood[-1].hash], "evicting the highest nonce leaves no gap"
    assert replies(actions) == [], "the evicted transaction's sender already has a reply"
    outbox.check()


def test_batch_bytes_are_bounded() -> None:
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    large = [transaction(0, nonce, size_bytes=BATCH_BYTES_MAX // 9) for nonce in range(12)]
    for each in large:
        enqueue_and_flush(outbox, 0.0, each)
    for target in TARGETS:
        assert forwarded_batches(outbox.on_response(0.1, target, {large[0].hash: None})) == {
            target: tuple(each.hash for each in large[1:9])
        }


class OutboxMachine(RuleBasedStateMachine):
    """Random senders, responses, restarts and blocks.

    The invariants hold, and every pool ends up with every transaction.
    """

    def __init__(self) -> None:
        super().__init__()
        self.outbox = Outbox(TARGETS, OutboxLimits(per_sender_max=6, transactions_max=8))
        self.now = 0.0
        self.pools: dict[str, set[bytes]] = {target: set() for target in TARGETS}
        self.in_flight: dict[str, tuple[bytes, ...]] = {}
        self.block = 1

    def execute_actions(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, ForwardAction):
                assert action.target not in self.in_flight
                self.in_flight[action.target] = action.hashes

    @rule(key=st.integers(0, 2), nonce=st.integers(0, 5), tip=st.sampled_from([1, 2 * 10**9]))
    def enqueue(self, key: int, nonce: int, tip: int) -> None:
        tx = transaction(key, nonce, tip)
        if self.outbox.validate(tx) is None:
            self.execute_actions(enqueue_and_flush(self.outbox, self.now, tx))

    @precondition(lambda self: self.in_flight)
    @rule(data=st.data(), lost=st.booleans())
    def respond(self, data: st.DataObject, lost: bool) -> None:
        target = data.draw(st.sampled_from(sorted(self.in_flight)))
        hashes = self.in_flight.pop(target)
        if lost:
            self.execute_actions(self.outbox.on_no_response(self.now, target))
        else:
            self.pools[target].update(hashes)
            self.execute_actions(self.outbox.on_response(self.now, target, dict.fromkeys(hashes)))

    @rule(name=st.sampled_from(TARGETS))
    def restart(self, name: str) -> None:
        target = name
        if target in self.in_flight:
            del self.in_flight[target]
            self.execute_actions(self.outbox.on_no_response(self.now, target))
        self.pools[target].clear()
        self.execute_actions(self.outbox.on_target_down(self.now, target))
        self.execute_actions(self.outbox.on_target_up(self.now, target))

    @rule(name=st.sampled_from(TARGETS))
    def start_building(self, name: str) -> None:
        self.execute_actions(self.outbox.on_target_building(self.now, name))

    @rule(data=st.data(), preconfirmed=st.booleans(), sealed=st.booleans())
    def produce_block(self, data: st.DataObject, preconfirmed: bool, sealed: bool) -> None:
        known = sorted(entry.transaction.hash for entry in self.outbox.table)
        chosen = data.draw(st.sets(st.sampled_from(known))) if known else set()
        if preconfirmed:
            self.execute_actions(self.outbox.on_included(self.block, chosen))
        if sealed:
            self.execute_actions(self.outbox.on_sealed(self.now, self.block, chosen))
        self.block += 1

    @rule(data=st.data())
    def operator_drops(self, data: st.DataObject) -> None:
        known = sorted(entry.transaction.hash for entry in self.outbox.table)
        chosen = data.draw(st.sets(st.sampled_from(known))) if known else set()
        self.execute_actions(self.outbox.drop(chosen))
        assert all(entry.included_in is not None for entry in self.outbox.table if entry.transaction.hash in chosen)

    @rule(seconds=st.sampled_from([0.05, 0.3, 4.5]))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.execute_actions(self.outbox.tick(self.now))

    @invariant()
    def invariants_hold(self) -> None:
        self.outbox.check()

    def teardown(self) -> None:
        for _ in range(20):
            self.now += 0.3
            self.execute_actions(self.outbox.tick(self.now))
            for target in list(self.in_flight):
                hashes = self.in_flight.pop(target)
                self.pools[target].update(hashes)
                self.execute_actions(self.outbox.on_response(self.now, target, dict.fromkeys(hashes)))
        for entry in self.outbox.table:
            if entry.included_in is None:
                assert all(entry.transaction.hash in pool for pool in self.pools.values())


test_outbox_machine = state_machine_test(OutboxMachine, examples=60, steps=30)


def test_rewind_resends_transactions_unless_outbox_is_cleared() -> None:
    for clear in (False, True):
        outbox = Outbox(TARGETS, batch_interval_s=0.0)
        kept = transaction(0, 0)
        rewound = transaction(0, 1)
        for tx in (kept, rewound):
            enqueue_and_flush(outbox, 0.0, tx)
        for target in (*TARGETS, *TARGETS):  # two rounds, one per batch
            outbox.on_response(0.1, target, {kept.hash: None, rewound.hash: None})
        outbox.on_included(7, [kept.hash])
        outbox.on_included(8, [rewound.hash])
        actions = outbox.on_rewind(0.2, 7, clear=clear)
        outbox.check()
        assert (rewound.hash in {each for sent in forwarded_batches(actions).values() for each in sent}) is not clear
        assert len(outbox.table) == (0 if clear else 2)


def filled_outbox(count: int, builder: str | None = None) -> tuple[Outbox, tuple[bytes, ...]]:
    """Return an outbox whose transactions every target, or only the active builder, has accepted, and their hashes."""
    outbox = Outbox(TARGETS, batch_interval_s=0.0)
    for target in TARGETS:
        outbox.on_target_up(0.0, target)
    if builder is not None:
        outbox.on_target_building(0.0, builder)
    for nonce in range(count):
        outbox.enqueue(0.0, transaction(0, nonce))
    hashes = tuple(transaction(0, nonce).hash for nonce in range(count))
    accept_all(outbox, 0.0, outbox.flush(0.0))
    return outbox, hashes


def accept_all(outbox: Outbox, now: float, actions: list[Action]) -> dict[str, set[bytes]]:
    """Accept every batch until none follows, and return what each target has received."""
    received: dict[str, set[bytes]] = {}
    while batches := forwarded_batches(actions):
        actions = []
        for target, hashes in batches.items():
            received.setdefault(target, set()).update(hashes)
            actions += outbox.on_response(now, target, dict.fromkeys(hashes))
    outbox.check()
    return received


def test_every_transaction_of_a_lost_builder_is_broadcast() -> None:
    outbox, hashes = filled_outbox(3, "builder-0")
    assert forwarded_batches(outbox.on_target_down(0.1, "builder-0")) == {"el-0": hashes, "el-1": hashes}


def test_results_of_removed_targets_no_longer_count() -> None:
    outbox, hashes = filled_outbox(2)
    assert forwarded_batches(outbox.set_targets(0.1, ["new"])) == {"new": hashes}
    outbox.set_targets(0.1, ["new"])  # keeps the batch in flight
    actions = outbox.on_response(0.2, "new", dict.fromkeys(hashes, Rejection(-32000, "invalid sender")))
    assert actions == [ReportRemovalAction(each, "refused", "invalid sender") for each in hashes]


@pytest.mark.parametrize("responds", [False, True])
def test_every_unsealed_transaction_without_a_result_is_forwarded_again(responds: bool) -> None:
    outbox, hashes = filled_outbox(3)
    outbox.on_target_up(0.1, "el-0")
    outbox.on_sealed(0.1, 7, hashes[:1])
    actions = outbox.on_response(0.2, "el-0", {}) if responds else outbox.on_no_response(0.2, "el-0")
    assert actions + outbox.flush(1.0) == [ForwardAction("el-0", hashes[1:])]


def test_builder_that_follows_a_rewind_late_gets_its_transactions_again_when_it_builds() -> None:
    outbox = Outbox(["builder"], batch_interval_s=0.0)
    tx = transaction(0, 0)
    outbox.on_target_building(0.0, "builder")
    enqueue_and_flush(outbox, 0.0, tx)
    outbox.on_response(0.0, "builder", {tx.hash: None})
    outbox.on_included(8, [tx.hash])
    assert forwarded_batches(outbox.on_rewind(1.0, 7, clear=False)) == {"builder": (tx.hash,)}
    for now in 1.1, 1.2:  # op-reth keeps the discarded head while it builds the first new block
        assert not forwarded_batches(outbox.on_response(now, "builder", {tx.hash: Rejection(-32000, "nonce too low")}))
        assert forwarded_batches(outbox.on_target_building(now, "builder")) == {"builder": (tx.hash,)}
    outbox.on_response(1.2, "builder", {tx.hash: None})
    assert outbox.on_target_building(1.3, "builder") == []


def test_rewind_forwards_all_transactions_of_all_later_blocks() -> None:
    outbox, hashes = filled_outbox(8)
    outbox.on_sealed(0.0, 7, hashes[:2])
    outbox.on_sealed(0.0, 8, hashes[2:4])
    outbox.on_included(9, hashes[4:6])
    outbox.on_included(10, hashes[6:])
    assert accept_all(outbox, 1.0, outbox.on_rewind(1.0, 7, clear=False)) == dict.fromkeys(
        TARGETS, frozenset(hashes[2:])
    )
    assert outbox.next_unused_nonce(transaction(0, 0).sender, 0) == 8
    assert accept_all(outbox, 2.0, outbox.on_rewind(2.0, 6, clear=False)) == dict.fromkeys(
        TARGETS, frozenset(hashes[:2])
    )


def test_rewound_transaction_outlasts_pools_that_still_have_its_block() -> None:
    outbox, (tx_hash,) = filled_outbox(1)
    outbox.on_sealed(0.0, 7, [tx_hash])
    assert outbox.next_unused_nonce(transaction(0, 0).sender, 0) == 1
    outbox.on_rewind(1.0, 6, clear=False)
    for target, text in zip(TARGETS, ("invalid", "invalid", "nonce too low"), strict=True):
        actions = outbox.on_response(1.0, target, {tx_hash: Rejection(-32000, text)})
    assert actions == [LookUpReceiptAction(tx_hash)]


def rewind_20_transactions(outbox: Outbox) -> tuple[list[bytes], list[Action]]:
    rewound = [transaction(0, nonce) for nonce in range(20)]
    for each in rewound:
        outbox.sealed.add(7, each)
    return [each.hash for each in rewound], outbox.on_rewind(0.0, 6, clear=False)


def test_send_to_an_overfilled_outbox_evicts_only_what_it_needs() -> None:
    outbox = Outbox(TARGETS, OutboxLimits(transactions_max=8))
    hashes, _ = rewind_20_transactions(outbox)
    new = transaction(1, 0)
    assert (len(outbox.table), outbox.validate(new)) == (20, None)
    assert [action.hash for action in outbox.enqueue(1.0, new)] == hashes[-1:]


def test_only_the_transactions_that_a_pool_has_room_for_are_resent() -> None:
    outbox = Outbox(TARGETS, OutboxLimits(per_sender_max=4), batch_interval_s=0.0)
    hashes, actions = rewind_20_transactions(outbox)
    assert accept_all(outbox, 0.0, actions)["el-0"] == set(hashes)
    assert accept_all(outbox, 5.0, outbox.tick(RESEND_AFTER_S + 1))["el-0"] == set(hashes[:4])
    outbox.on_included(7, hashes[:4])
    assert accept_all(outbox, 5.1, outbox.tick(RESEND_AFTER_S + 1.1))["el-0"] == set(hashes[4:8])
    assert accept_all(outbox, 5.2, outbox.on_target_up(5.2, "el-0"))["el-0"] == set(hashes[4:8])


def test_rewound_transaction_does_not_displace_a_queued_one_with_its_nonce() -> None:
    outbox, hashes = filled_outbox(1)
    outbox.sealed.add(7, transaction(0, 0, tip=10**9))
    outbox.on_rewind(1.0, 6, clear=False)
    assert tuple(entry.transaction.hash for entry in outbox.table) == hashes


def test_revert_forgets_sealed_and_unincludable_transactions() -> None:
    outbox, hashes = filled_outbox(2)
    outbox.on_sealed(0.0, 7, hashes[:1])
    outbox.on_unincludable(hashes[1], Rejection(-32000, DROPPED_PREFIX))
    outbox.on_rewind(1.0, 6, clear=True)
    assert (outbox.on_reorg(1.0, 0), outbox.validate(transaction(0, 1))) == ([], None)


@pytest.mark.parametrize(
    "text",
    [
        "insufficient funds for gas * price + value",
        "account limit exceeded",
        "authority already reserved",
        "max fee per gas less than block base fee",
        "the chain is busy",
        "gapped-nonce tx from delegated accounts",
        "in-flight transaction limit reached for delegated accounts",
        "nonce too high",
        "txpool is full",
        "transaction underpriced",
        "transaction gas price below minimum: gas tip cap 1, minimum needed 2",
        "transaction priority fee below minimum required priority fee 2",
        "AlreadyKnown",
        "transaction already imported",
        "known transaction",
    ],
)
def test_accepted_transaction_stays_unless_every_pool_rejects_it_permanently(text: str) -> None:
    outbox, (tx_hash,) = filled_outbox(1)
    outbox.tick(RESEND_AFTER_S)
    for target, each in zip(TARGETS, ("invalid", text, "invalid"), strict=True):
        assert outbox.on_response(RESEND_AFTER_S, target, {tx_hash: Rejection(-32000, each)}) == []
    assert outbox.on_reply_timeout(tx_hash) == []
    assert outbox.tick(RESEND_AFTER_S + 1) == [], "the next resend is not due yet"


def test_preconfirmed_transaction_cannot_be_dropped() -> None:
    outbox, (tx_hash,) = filled_outbox(1)
    outbox.on_included(7, [tx_hash])
    assert outbox.on_unincludable(tx_hash, Rejection(-32000, DROPPED_PREFIX)) == []
    assert outbox.on_receipt_lookup(tx_hash, None) == outbox.drop([tx_hash]) == []


def test_preconfirmed_transactions_are_pruned_if_their_seals_were_missed() -> None:
    outbox, hashes = filled_outbox(4)
    for number, tx_hash in zip((6, 7, 7, 8), hashes, strict=True):
        outbox.on_included(number, [tx_hash])
    assert {action.hash for action in outbox.on_included(7 + PRUNE_AFTER_BLOCKS, [])} == set(hashes[:3])
    assert outbox.table.preconfirming_blocks() == [8]


@pytest.mark.parametrize("result", [None, Rejection(-32000, "invalid")])
def test_accepted_transaction_never_leaves_without_a_reason_after_a_replacement(result: Rejection | None) -> None:
    outbox, (old,) = filled_outbox(1)
    new = transaction(0, 0, tip=10**9)
    enqueue_and_flush(outbox, 0.0, new)
    for tx_hash in (new.hash, old):
        for target in TARGETS:
            outbox.on_response(0.0, target, {tx_hash: result})
    assert outbox.drop_reasons == {old: f"replaced by 0x{new.hash.hex()}" if result is None else "invalid"}


def test_only_the_newest_drop_reasons_are_kept() -> None:
    outbox = Outbox(TARGETS)
    hashes = [number.to_bytes(32) for number in range(DROPPED_REMEMBERED_MAX + 1)]
    outbox.drop_reasons.update(dict.fromkeys(hashes, "why"))
    assert list(outbox.drop_reasons) == hashes[1:]


@pytest.mark.parametrize("stale_max", [0, 1_024])
def test_eviction_follows_the_current_usage_and_spares_replacements(monkeypatch, stale_max: int) -> None:
    monkeypatch.setattr("flashblocks.ingress.transaction_table.STALE_HEAP_ENTRIES_MAX", stale_max)
    outbox = Outbox(TARGETS, OutboxLimits(transactions_max=7))
    for nonce in range(7):
        outbox.enqueue(0.0, transaction(0, nonce))
    outbox.on_sealed(0.0, 7, [transaction(0, nonce).hash for nonce in range(6)])
    for nonce in range(6):
        outbox.enqueue(0.0, transaction(1, nonce))
    assert outbox.validate(transaction(1, 0, tip=10**9)) is None
    outbox.enqueue(0.0, transaction(2, 0))
    assert list(outbox.drop_reasons) == [transaction(1, 5).hash]


@pytest.mark.parametrize(
    ("absent", "stand_in"),
    [
        ({"builder-1"}, "el-1"),
        ({"builder-1", "el-1"}, "builder-0"),
        ({"builder-1", "el-1", "builder-0", "el-0"}, "el-2"),
    ],
)
def test_target_before_a_silent_builder_gets_its_transactions_once(absent: set[str], stand_in: str) -> None:
    targets = ["el-0", "builder-0", "el-1", "builder-1", "el-2"]
    outbox = Outbox(targets, batch_interval_s=0.0)
    for target in targets:
        outbox.on_target_up(0.0, target)
    outbox.on_target_building(0.0, "builder-1")
    accepted, waiting = transaction(0, 0), transaction(0, 1)
    enqueue_and_flush(outbox, 0.0, accepted)
    outbox.on_response(0.0, "builder-1", {accepted.hash: None})
    enqueue_and_flush(outbox, 0.1, waiting)
    assert forwarded_batches(outbox.bypass_targets(0.4, absent, [waiting.hash])) == {
        stand_in: (accepted.hash, waiting.hash)
    }
    results = dict.fromkeys((accepted.hash, waiting.hash))
    assert outbox.on_response(0.4, stand_in, results) == [ReplyAction(waiting.hash, None)]
    assert outbox.bypass_targets(0.5, absent, []) == []
