import msgspec
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.op_node.actions import (
    CommitPayloadAction,
    InsertPayloadAction,
    QueryOpenBlockAction,
    SealBlockAction,
    StartBuildAction,
)
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.dev_clock import DevClock
from flashblocks.op_node.driver import (
    COMMIT_REJECTIONS_MAX,
    PREFIX_RESEALS_MAX,
    ResumePoint,
    SequencerDriver,
    StartRejected,
)
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import block_ref_from_payload
from flashblocks.wire.payload_id import payload_id
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1, envelope
from tests.op_node.driver_steps import advance_to_build, expect
from tests.support.state_machines import state_machine_test

NOW = float(GENESIS_TIME)


def started_driver(now: float = NOW) -> SequencerDriver:
    driver = SequencerDriver(CONFIG, L1)
    driver.on_head(now, GENESIS)
    driver.start(now, GENESIS.hash)
    return driver


def advance_to_commit(driver: SequencerDriver, now: float = NOW) -> CommitPayloadAction:
    build = advance_to_build(driver, now)
    driver.on_build_started(now, build.job, payload_id(build.head.hash, build.attributes))
    seal = expect(driver, max(now, build.attributes.timestamp - 0.05), SealBlockAction)
    driver.on_sealed(now, seal.job, envelope(build.head, build.attributes))
    return expect(driver, now, CommitPayloadAction)


def complete_insert(driver: SequencerDriver, now: float, commit: CommitPayloadAction):
    driver.on_committed(now, commit.job)
    insert = expect(driver, now, InsertPayloadAction)
    head = block_ref_from_payload(insert.envelope.payload)
    driver.on_inserted(now, insert.job, head)
    return head


def test_nothing_happens_before_start() -> None:
    driver = SequencerDriver(CONFIG, L1)
    driver.on_head(NOW, GENESIS)
    assert driver.next_step(NOW) is None
    assert driver.wake_at is None


def test_a_block_goes_through_its_five_steps() -> None:
    driver = started_driver()
    build = advance_to_build(driver, NOW)
    assert build.head == GENESIS and build.attributes.timestamp == GENESIS_TIME + 2
    driver.on_build_started(NOW + 0.01, build.job, b"\4" * 8)
    assert driver.wake_at == pytest.approx(NOW + 1.95)
    assert driver.next_step(NOW + 1.9) is None
    seal = expect(driver, NOW + 1.95, SealBlockAction)
    assert seal.payload_id == b"\4" * 8
    driver.on_sealed(NOW + 1.96, seal.job, envelope(GENESIS, build.attributes))
    commit = expect(driver, NOW + 1.96, CommitPayloadAction)
    head = complete_insert(driver, NOW + 1.97, commit)
    assert driver.head == head
    assert driver.next_step(NOW + 1.98) is None, "the next build waits for its slot"
    assert driver.wake_at == pytest.approx(NOW + 2)
    following = expect(driver, NOW + 2, StartBuildAction)
    assert following.head == head


def test_only_one_step_is_in_flight() -> None:
    driver = started_driver()
    expect(driver, NOW, QueryOpenBlockAction)
    assert driver.next_step(NOW + 10) is None
    assert driver.wake_at is None


def test_a_late_chain_builds_and_seals_back_to_back() -> None:
    late = NOW + 100
    driver = started_driver(late)
    head = complete_insert(driver, late, advance_to_commit(driver, late))
    for _ in range(3):
        build = expect(driver, late, StartBuildAction)
        driver.on_build_started(late, build.job, b"\4" * 8)
        seal = expect(driver, late, SealBlockAction)
        driver.on_sealed(late, seal.job, envelope(head, build.attributes))
        head = complete_insert(driver, late, expect(driver, late, CommitPayloadAction))
    assert head.number == 4


def test_an_open_block_is_resumed_with_its_own_attributes() -> None:
    origin = select_origin(CONFIG, L1, GENESIS, NOW)
    attributes = next_attributes(CONFIG, L1, GENESIS, origin)
    import msgspec

    attributes = msgspec.structs.replace(attributes, gas_limit=77)
    open_block = ResumePoint(1, b"\4" * 8, GENESIS.hash, attributes, 4)
    build = advance_to_build(started_driver(NOW + 1.5), NOW + 1.5, open_block)
    assert build.attributes.gas_limit == 77


def test_an_open_block_is_resumed_at_once_even_before_its_slot() -> None:
    origin = select_origin(CONFIG, L1, GENESIS, NOW)
    open_block = ResumePoint(1, b"\4" * 8, GENESIS.hash, next_attributes(CONFIG, L1, GENESIS, origin), 4)
    advance_to_build(started_driver(NOW - 5), NOW - 5, open_block)


def test_an_open_block_ahead_of_the_head_is_waited_for() -> None:
    driver = started_driver()
    query = expect(driver, NOW, QueryOpenBlockAction)
    origin = select_origin(CONFIG, L1, GENESIS, NOW)
    attributes = next_attributes(CONFIG, L1, GENESIS, origin)
    driver.on_open_block(NOW, query.job, ResumePoint(3, b"\4" * 8, b"\x07" * 32, attributes, 4))
    assert driver.next_step(NOW) is None
    expect(driver, NOW + 0.05, QueryOpenBlockAction)


def test_a_prefix_mismatch_is_sealed_again_at_once() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    driver.on_commit_rejected(NOW + 2, commit.job, "prefix mismatch: seal names index 3, committed is 4")
    seal = expect(driver, NOW + 2, SealBlockAction)
    driver.on_sealed(
        NOW + 2,
        seal.job,
        envelope(GENESIS, next_attributes(CONFIG, L1, GENESIS, select_origin(CONFIG, L1, GENESIS, NOW)), b"x"),
    )
    assert expect(driver, NOW + 2, CommitPayloadAction).envelope != commit.envelope


def test_repeated_prefix_mismatch_restarts_the_build() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    for _ in range(PREFIX_RESEALS_MAX):
        driver.on_commit_rejected(NOW + 2, commit.job, "prefix mismatch: x")
        seal = expect(driver, NOW + 2, SealBlockAction)
        driver.on_sealed(NOW + 2, seal.job, commit.envelope)
        commit = expect(driver, NOW + 2, CommitPayloadAction)
    driver.on_commit_rejected(NOW + 2, commit.job, "prefix mismatch: x")
    assert driver.next_step(NOW + 2) is None
    expect(driver, NOW + 2.1, QueryOpenBlockAction)


def test_an_unknown_commit_repeats_the_same_payload() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    for n in range(20):
        driver.on_commit_unknown(NOW + n, commit.job)
        assert driver.next_step(NOW + n + 0.05) is None
        again = expect(driver, NOW + n + 0.11, CommitPayloadAction)
        assert again.envelope is commit.envelope


def test_rejected_payload_is_abandoned_after_retries() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    now = NOW + 2
    for _ in range(COMMIT_REJECTIONS_MAX - 1):
        driver.on_commit_rejected(now, commit.job, "node is not the leader")
        now += 1
        commit = expect(driver, now, CommitPayloadAction)
    driver.on_commit_rejected(now, commit.job, "node is not the leader")
    expect(driver, now + 1, QueryOpenBlockAction)


def test_retry_backoff_grows_to_one_second() -> None:
    driver = started_driver()
    now = NOW
    waits = []
    for _ in range(7):
        step = driver.next_step(now)
        assert isinstance(step, QueryOpenBlockAction)
        driver.on_failed(now, step.job)
        assert driver.wake_at is not None
        waits.append(round(driver.wake_at - now, 3))
        now = driver.wake_at
    assert waits == [0.05, 0.1, 0.25, 0.5, 1.0, 1.0, 1.0]


def test_failed_seal_restarts_the_block() -> None:
    driver = started_driver()
    build = advance_to_build(driver, NOW)
    driver.on_build_started(NOW, build.job, b"\4" * 8)
    seal = expect(driver, NOW + 2, SealBlockAction)
    driver.on_failed(NOW + 2, seal.job)
    expect(driver, NOW + 3, QueryOpenBlockAction)


def test_insert_of_committed_block_is_retried_until_it_succeeds() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    driver.on_committed(NOW, commit.job)
    now = NOW
    for _ in range(8):
        insert = expect(driver, now, InsertPayloadAction)
        driver.on_failed(now, insert.job)
        now += 1.01
    assert expect(driver, now, InsertPayloadAction).envelope == commit.envelope


def test_payload_that_a_quorum_has_sealed_skips_the_commit_and_is_sent_in_full_if_its_insert_fails() -> None:
    driver = started_driver()
    build = advance_to_build(driver, NOW)
    driver.on_build_started(NOW, build.job, payload_id(build.head.hash, build.attributes))
    now = NOW + 10
    seal = expect(driver, now, SealBlockAction)
    plain = envelope(build.head, build.attributes)
    driver.on_sealed(now, seal.job, msgspec.structs.replace(plain, is_sealed=True))
    insert = expect(driver, now, InsertPayloadAction)
    assert insert.envelope.is_sealed
    driver.on_failed(now, insert.job)
    assert expect(driver, now + 1, InsertPayloadAction).envelope == plain


@pytest.mark.parametrize("steps", [0, 1, 2, 3])
def test_stop_before_the_commit_is_immediate(steps: int) -> None:
    driver = started_driver()
    if steps:
        step = driver.next_step(NOW)
        assert step is not None
    if steps > 1:
        driver.on_open_block(NOW, step.job, None)
        step = driver.next_step(NOW)
    if steps > 2:
        driver.on_build_started(NOW, step.job, b"\4" * 8)
        step = driver.next_step(NOW + 2)
    assert driver.stop()
    assert not driver.active
    driver.check()
    assert driver.stop(), "idempotent"


def test_stop_waits_for_a_commit_and_returns_the_committed_head() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    assert not driver.stop()
    assert not driver.stop(), "idempotent"
    head = complete_insert(driver, NOW, commit)
    assert not driver.active
    assert driver.head == head


@pytest.mark.parametrize("how", ["rejected", "unknown"])
def test_stop_abandons_failed_commit(how: str) -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    driver.stop()
    if how == "rejected":
        driver.on_commit_rejected(NOW, commit.job, "prefix mismatch")
    else:
        driver.on_commit_unknown(NOW, commit.job)
    assert not driver.active
    assert driver.head == GENESIS


def test_reports_after_abandon_change_nothing() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    driver.stop()
    driver.abandon()
    driver.on_committed(NOW, commit.job)
    assert driver.next_step(NOW) is None
    driver.start(NOW, GENESIS.hash)
    driver.on_committed(NOW, commit.job)
    expect(driver, NOW, QueryOpenBlockAction)


def test_start_is_rejected_with_op_node_error_messages() -> None:
    driver = SequencerDriver(CONFIG, L1)
    with pytest.raises(StartRejected, match="no prestate, cannot determine if sequencer start at 0x0707"):
        driver.start(NOW, b"\7" * 32)
    driver.on_head(NOW, GENESIS)
    with pytest.raises(StartRejected, match=r"block hash does not match: head 0xaaaa.*, received 0x0707"):
        driver.start(NOW, b"\7" * 32)
    driver.start(NOW, GENESIS.hash)
    with pytest.raises(StartRejected, match="sequencer already running"):
        driver.start(NOW, GENESIS.hash)


def test_an_imported_head_drops_the_build_on_the_old_one() -> None:
    driver = started_driver()
    commit = advance_to_commit(driver)
    head = block_ref_from_payload(commit.envelope.payload)
    driver.on_head(NOW, head)
    driver.on_committed(NOW, commit.job)
    assert advance_to_build(driver, NOW + 2).head == head


def test_recover_mode_sets_no_tx_pool() -> None:
    driver = started_driver()
    driver.recover_mode = True
    assert advance_to_build(driver, NOW).attributes.no_tx_pool


def test_building_pauses_while_the_safe_head_is_too_far_behind() -> None:
    driver = started_driver()
    driver.max_safe_lag = 2
    head = complete_insert(driver, NOW, advance_to_commit(driver))
    head = complete_insert(driver, NOW, build_and_seal(driver, head, NOW + 10))
    assert driver.next_step(NOW + 10) is None and driver.active
    driver.safe_number = 1
    expect(driver, NOW + 20, StartBuildAction)


def build_and_seal(driver: SequencerDriver, head, now: float) -> CommitPayloadAction:
    build = expect(driver, now, StartBuildAction)
    driver.on_build_started(now, build.job, b"\4" * 8)
    seal = expect(driver, now, SealBlockAction)
    driver.on_sealed(now, seal.job, envelope(head, build.attributes))
    return expect(driver, now, CommitPayloadAction)


class SequencerMachine(RuleBasedStateMachine):
    """Random outcomes, stops and imports, checked against a model of the committed chain.

    No block is inserted without being committed, and no two blocks are committed at the same height.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = NOW
        self.driver = SequencerDriver(CONFIG, L1)
        self.driver.on_head(self.now, GENESIS)
        self.step = None
        self.committed = {0: GENESIS.hash}
        self.heads = {GENESIS.hash: GENESIS}

    @rule(seconds=st.sampled_from([0.0, 0.01, 0.2, 2.0, 30.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @precondition(lambda self: not self.driver.active)
    @rule()
    def start(self) -> None:
        assert self.driver.head is not None
        self.driver.start(self.now, self.driver.head.hash)

    @rule()
    def stop(self) -> None:
        if self.driver.stop():
            assert not self.driver.active

    @rule()
    def abandon(self) -> None:
        self.driver.abandon()

    @precondition(lambda self: self.step is None)
    @rule()
    def next_step(self) -> None:
        self.step = self.driver.next_step(self.now)

    @precondition(lambda self: self.step is not None)
    @rule(outcome=st.sampled_from(["done", "done", "done", "failed", "unknown", "lost answer"]))
    def report(self, outcome: str) -> None:
        step = self.step
        self.step = None
        job = step.job
        driver = self.driver
        now = self.now
        if isinstance(step, CommitPayloadAction):
            self._commit(step, outcome)
        elif outcome != "done":
            driver.on_failed(now, job)
        elif isinstance(step, QueryOpenBlockAction):
            driver.on_open_block(now, job, None)
        elif isinstance(step, StartBuildAction):
            self.building = step
            driver.on_build_started(now, job, payload_id(step.head.hash, step.attributes))
        elif isinstance(step, SealBlockAction):
            driver.on_sealed(now, job, envelope(self.building.head, self.building.attributes))
        else:
            head = block_ref_from_payload(step.envelope.payload)
            assert self.committed.get(head.number) == head.hash, "inserted a block that was never committed"
            driver.on_inserted(now, job, head)

    def _commit(self, step: CommitPayloadAction, outcome: str) -> None:
        payload = step.envelope.payload
        fits = self.committed.get(payload.block_number - 1) == payload.parent_hash
        known = self.committed.get(payload.block_number, payload.block_hash)
        if outcome == "failed" or not fits or known != payload.block_hash:
            self.driver.on_commit_rejected(self.now, step.job, "node is not the leader")
            return
        if outcome != "unknown":
            self.committed[payload.block_number] = payload.block_hash
            self.heads[payload.block_hash] = block_ref_from_payload(payload)
        if outcome == "done":
            self.driver.on_committed(self.now, step.job)
        else:
            self.driver.on_commit_unknown(self.now, step.job)

    @rule()
    def conductor_pushes(self) -> None:
        """Deliver a committed block as a payload, as the conductor does after a lost commit response."""
        assert self.driver.head is not None
        newer = self.committed.get(self.driver.head.number + 1)
        if newer is not None:
            self.driver.on_head(self.now, self.heads[newer])

    @invariant()
    def invariants_hold(self) -> None:
        self.driver.check()
        assert self.driver.head is not None
        assert self.committed[self.driver.head.number] == self.driver.head.hash


test_sequencer_machine = state_machine_test(SequencerMachine, examples=60, steps=40)


def test_rewindable_chain_skips_missed_slots() -> None:
    driver = started_driver(NOW + 101.0)
    driver.clock = DevClock(CONFIG)
    build = advance_to_build(driver, NOW + 101.0)
    assert build.head == GENESIS and build.attributes.timestamp == GENESIS_TIME + 102
    driver = started_driver(NOW + 100_000.0)
    driver.clock = DevClock(CONFIG)
    assert not advance_to_build(driver, NOW + 100_000.0).attributes.no_tx_pool, (
        "pool transactions are included immediately, even after hours"
    )


@pytest.mark.parametrize("has_subsecond_blocks", [False, True])
@pytest.mark.parametrize("lead_ms", [-1500, 0, 200, 500, 1500, 2000, 2500])
def test_origin_follows_l1_however_far_a_development_clock_is_shifted(lead_ms: int, has_subsecond_blocks: bool) -> None:
    """A revert or a seal on demand leaves any shift. With some, each block is due in its parent's second."""
    config = msgspec.structs.replace(CONFIG, denim_time=GENESIS_TIME) if has_subsecond_blocks else CONFIG
    now = NOW - lead_ms / 1000
    driver = SequencerDriver(config, L1)
    driver.clock = DevClock(config)
    driver.clock.offset_ms = lead_ms
    driver.on_head(now, head := GENESIS)
    driver.start(now, head.hash)
    build = advance_to_build(driver, now)
    while now < L1.block(1).timestamp + 3:
        now = build.attributes.due_s
        driver.on_build_started(now, build.job, payload_id(head.hash, build.attributes))
        driver.on_sealed(now, expect(driver, now, SealBlockAction).job, envelope(head, build.attributes))
        parent, head = head, complete_insert(driver, now, expect(driver, now, CommitPayloadAction))
        assert head.l1_origin == parent.l1_origin or head.timestamp > parent.timestamp, "a second has one origin"
        build = expect(driver, now, StartBuildAction)
    assert (driver.clock.offset_ms, head.l1_origin.number) == (lead_ms, 1)


def test_chain_with_old_genesis_starts_at_start_time_with_active_forks() -> None:
    today = GENESIS_TIME + 50_000_000
    config = msgspec.structs.replace(CONFIG, start_time=today, jovian_time=GENESIS_TIME + 100)
    driver = SequencerDriver(config, SimulatedL1(b"tests", today))
    driver.on_head(today, GENESIS)
    driver.start(today, GENESIS.hash)
    build = advance_to_build(driver, today + 1.0)
    assert (build.head, build.attributes.timestamp) == (GENESIS, today + 2)
    assert build.attributes.no_tx_pool, "the first block after the fork time activates Jovian"
    assert not config.activates_fork(today + 2, today + 4)


def test_development_chain_resumes_its_open_block_after_the_wall_clock_was_set_back() -> None:
    driver = started_driver()
    driver.clock = DevClock(CONFIG)
    build = advance_to_build(driver, NOW)
    driver.on_build_started(NOW, build.job, bytes(8))
    assert driver.next_step(NOW) is None
    now = NOW - 3600
    resumed = advance_to_build(driver, now, ResumePoint(1, bytes(8), GENESIS.hash, build.attributes, 0))
    driver.on_build_started(now, resumed.job, bytes(8))
    assert resumed.attributes.timestamp == build.attributes.timestamp and driver.wake_at <= now + 2
