"""A validator's shared execution result saves other clients work, and cannot make an invalid flashblock valid."""

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.execution_result import (
    SHARED_RUN_GAS_MIN,
    SHARED_RUNS_BYTES_MAX,
    ExecutionResult,
    should_share_run,
)
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, run_to_completion
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.evm import backend
from flashblocks.execution.primitives import transaction as transaction_module
from flashblocks.execution.primitives.transaction import decode_transaction


@pytest.fixture
def stream(block_factory):
    pieces = [
        [block_factory.transfer(0, 0), block_factory.long_transaction(1, 0)],
        [block_factory.transfer(1, 1), block_factory.long_transaction(1, 2)],
    ]
    return block_factory.flashblocks(block_factory.block.header, block_factory.state, pieces)


@pytest.fixture
def partial_results(block_factory, stream):
    """The validator's senders and runs for each flashblock, after a round trip through the wire format."""
    validator = FlashblockExecutor(block_factory.chain())
    assert [validator.apply(each).status for each in stream] == ["VALID"] * 3
    steps = validator.followed_block(stream[0].payload_id).steps
    assert [list(step.runs) for step in steps] == [[], [1], [1]]
    return [ExecutionResult.from_bytes(step.execution_result.to_bytes()) for step in steps]


def follow_with_partial_results(forge, stream, partial_results):
    """Apply the flashblocks with shared results, all as VALID. Return the follower and each result's error."""
    executor = FlashblockExecutor(forge.chain())
    results = []
    for flashblock, each in zip(stream, partial_results, strict=True):
        decoded = [decode_transaction(raw) for raw in flashblock.diff.transactions]
        each.assign_senders(decoded)
        results.append(run_to_completion(executor.apply_steps(flashblock, decoded=decoded, shared_result=each)))
    assert {result.status for result in results} == {"VALID"}
    return executor, [result.error for result in results]


def test_shared_result_skips_sender_recovery_and_long_runs(block_factory, stream, partial_results, monkeypatch):
    reference = FlashblockExecutor(block_factory.chain())
    assert [reference.apply(each).status for each in stream] == ["VALID"] * 3
    monkeypatch.setattr(transaction_module, "recover_address", None)
    ran = []
    take = backend._acquire_instance
    monkeypatch.setattr(backend, "_acquire_instance", lambda: ran.append(1) or take())
    executor, errors = follow_with_partial_results(block_factory, stream, partial_results)
    assert errors == [None] * 3
    assert len(ran) <= 1, "only the short deposit of index 0 is executed"
    actual, expected = (each.followed_block(stream[0].payload_id) for each in (executor, reference))
    for index in range(3):
        assert actual.assembled(index).receipts == expected.assembled(index).receipts
        assert actual.assembled(index).state.root == expected.assembled(index).state.root
    monkeypatch.undo()
    # Later transactions build on the same state, also from an earlier index.
    for index in (1, 2):
        continued = [each.followed_block(stream[0].payload_id).copy_open_block(index) for each in (executor, reference)]
        for working in continued:
            working.append(block_factory.transfer(2, 0))
        assert continued[0].assemble().header.hash == continued[1].assemble().header.hash


def test_shared_run_can_be_rolled_back(block_factory, stream, partial_results):
    executor, _ = follow_with_partial_results(block_factory, stream[:1], partial_results[:1])
    working = executor.followed_block(stream[0].payload_id).copy_open_block()
    before = working.assemble().header.hash
    mark = working.checkpoint()
    raws = stream[1].diff.transactions
    working.append(raws[0])
    working.append(raws[1], precomputed=partial_results[1].runs[1])
    assert working.assemble().header.hash == stream[1].diff.block_hash
    working.rollback(mark)
    assert working.assemble().header.hash == before


@pytest.mark.parametrize("corruption", ["another sender", "another run", "a run cut short"])
def test_block_hash_exposes_wrong_shared_result(block_factory, stream, partial_results, corruption):
    senders = list(partial_results[1].senders)
    runs = dict(partial_results[1].runs)
    if corruption == "another sender":
        senders[0] = TEST_ACCOUNTS[2].address
    elif corruption == "another run":
        runs[1] = runs[1].replace(b"\x07", b"\x08")
    else:
        runs[1] = runs[1][:-9]
    assert (senders, runs) != (list(partial_results[1].senders), dict(partial_results[1].runs))
    executor, errors = follow_with_partial_results(
        block_factory, stream[:2], [partial_results[0], ExecutionResult(tuple(senders), runs)]
    )
    assert errors[0] is None and errors[1].startswith("shared execution result: ")
    (transfer, _) = executor.followed_block(stream[0].payload_id).steps[1].transactions
    assert transfer.sender == TEST_ACCOUNTS[0].address, "the flashblock was re-executed in full"


def test_max_transaction_gas_is_that_of_the_heaviest_transaction(block_factory, stream):
    executor = FlashblockExecutor(block_factory.chain())
    heaviest = []
    for flashblock in stream:
        heaviest.append(executor.max_transaction_gas(flashblock))
        executor.apply(flashblock)
    assert heaviest[0] < 100_000 and all(1_000_000 < gas < 1_200_000 for gas in heaviest[1:])
    without_receipts = msgspec.structs.replace(
        stream[2], metadata=msgspec.structs.replace(stream[2].metadata, receipts={})
    )
    assert executor.max_transaction_gas(without_receipts) == stream[2].diff.gas_used - stream[1].diff.gas_used


def test_shared_runs_are_bounded_in_size():
    assert should_share_run(
        SHARED_RUN_GAS_MIN, bytes(SHARED_RUNS_BYTES_MAX // 2), {0: bytes(SHARED_RUNS_BYTES_MAX // 2)}
    )
    assert not should_share_run(
        SHARED_RUN_GAS_MIN, bytes(SHARED_RUNS_BYTES_MAX // 2 + 1), {0: bytes(SHARED_RUNS_BYTES_MAX // 2)}
    )


@pytest.mark.parametrize("raw", [b"", b"\xc1", ExecutionResult((b"short",)).to_bytes(), b"\x92\x90\x81\xa1a\xc4\x00"])
def test_rejects_malformed_bytes(raw):
    with pytest.raises(ExecutionError):
        ExecutionResult.from_bytes(raw)


@pytest.fixture
def validator(block_factory, stream):
    executor = FlashblockExecutor(block_factory.chain())
    assert [executor.apply(each).status for each in stream] == ["VALID"] * 3
    return executor


@pytest.fixture
def full_results(stream, validator):
    """The validator's full result for each flashblock, after a round trip through the wire format."""
    return [
        ExecutionResult.from_bytes(validator.full_execution_result(stream[0].payload_id, index).to_bytes())
        for index in range(3)
    ]


def follow_with_full_results(forge, stream, full_results, materialize_at=()):
    """Apply the flashblocks with shared outcomes, materializing the block at the given indexes."""
    bad_results = []
    executor = FlashblockExecutor(forge.chain(), on_bad_shared_result=lambda number, error: bad_results.append(error))
    for flashblock, each in zip(stream, full_results, strict=True):
        result = run_to_completion(executor.apply_steps(flashblock, committed=True, shared_result=each))
        assert (result.status, result.block_hash, result.error) == ("VALID", flashblock.diff.block_hash, None)
        if flashblock.index in materialize_at:
            assert executor.followed_block(flashblock.payload_id).assembled().header.hash == flashblock.diff.block_hash
    return executor, bad_results


def test_outcome_is_not_stacked_on_a_flashblock_that_only_this_client_has(block_factory, stream, full_results):
    """The state diffs would often give the right root, and the block would be stored with other transactions."""
    own = block_factory.flashblocks(block_factory.block.header, block_factory.state, [[]])
    builder = FlashblockExecutor(block_factory.chain())
    assert [builder.apply(each).status for each in own] == ["VALID"] * 2
    result = run_to_completion(builder.apply_steps(stream[2], committed=True, shared_result=full_results[2]))
    assert (result.status, result.expected_index) == ("GAP", 0)
    for flashblock, each in zip(stream, full_results, strict=True):
        run_to_completion(builder.apply_steps(flashblock, committed=True, shared_result=each))
    expected = tuple(raw for flashblock in stream for raw in flashblock.diff.transactions)
    assert builder.followed_block(stream[0].payload_id).assembled().transactions == expected


@pytest.mark.parametrize("ask_at", [(), (0,), (1,), (0, 1, 2)])
def test_shared_outcome_skips_execution_and_allows_building_on(
    block_factory, stream, validator, full_results, ask_at, monkeypatch
):
    with monkeypatch.context() as patched:
        patched.setattr(OpenBlock, "append", None)
        patched.setattr(transaction_module, "recover_address", None)
        executor, bad_results = follow_with_full_results(block_factory, stream, full_results, ask_at)
        actual, expected = (each.followed_block(stream[0].payload_id) for each in (executor, validator))
        for index in (2, 0, 1):
            assert actual.assembled(index) == msgspec.structs.replace(
                expected.assembled(index), state=actual.assembled(index).state
            )
            assert actual.assembled(index).state.root == expected.assembled(index).state.root
    assert bad_results == []
    for index in range(3):
        continued = [each.copy_open_block(index) for each in (actual, expected)]
        for working in continued:
            working.append(block_factory.transfer(2, 0))
        assert continued[0].assemble().header.hash == continued[1].assemble().header.hash
        assert continued[0].new_account_balances() == continued[1].new_account_balances()
        assert (continued[0].da_size, continued[0].gas_used) == (continued[1].da_size, continued[1].gas_used)


@pytest.mark.parametrize("shared", [(), (0, 1), (1, 2), (0, 2), (0, 1, 2)])
def test_validator_reuses_its_outcomes_only_if_they_cover_the_block(block_factory, stream, validator, shared):
    for index in shared:
        validator.full_execution_result(stream[0].payload_id, index)
    diff = validator.followed_block(stream[0].payload_id).block().diff
    assert (diff is not None) == (shared == (0, 1, 2))
    assert diff is None or block_factory.state.apply_diff(diff).root == stream[2].diff.state_root


@pytest.mark.parametrize("ask_at", [(), (1,)])
def test_shared_outcomes_are_the_diff_only_of_a_block_that_has_no_others(block_factory, stream, full_results, ask_at):
    executor, _ = follow_with_full_results(block_factory, stream, full_results, ask_at)
    diff = executor.followed_block(stream[0].payload_id).block().diff
    assert (diff is None) == bool(ask_at)
    assert diff is None or block_factory.state.apply_diff(diff).root == stream[2].diff.state_root


def test_block_from_shared_outcomes_joins_the_chain(block_factory, stream, validator, full_results):
    executor, bad_results = follow_with_full_results(block_factory, stream, full_results)
    for each in (executor, validator):
        assert each.insert_into_chain(stream[-1].diff.block_hash)
    actual, expected = (each.chain.block_in_memory(stream[-1].diff.block_hash) for each in (executor, validator))
    assert (actual.header, actual.receipts) == (expected.header, expected.receipts)
    assert [tx.sender for tx in actual.transactions] == [tx.sender for tx in expected.transactions]
    assert actual.state.root == expected.state.root and bad_results == []


def test_wrong_outcome_triggers_full_reexecution(block_factory, stream, validator, full_results):
    changes = full_results[1].outcome.changes
    richer = [msgspec.structs.replace(each, balance=b"\x07" + each.balance) for each in changes.accounts]
    corruption = msgspec.structs.replace(changes, accounts=tuple(richer))
    full_results[1] = msgspec.structs.replace(
        full_results[1], outcome=msgspec.structs.replace(full_results[1].outcome, changes=corruption)
    )
    executor, bad_results = follow_with_full_results(block_factory, stream, full_results)
    assert executor.insert_into_chain(stream[-1].diff.block_hash)
    assert len(bad_results) == 1 and "state diff leads to" in bad_results[0]
    assert (
        executor.chain.block_in_memory(stream[-1].diff.block_hash).receipts
        == validator.followed_block(stream[0].payload_id).assembled().receipts
    )


def test_ignores_outcome_of_another_flashblock(block_factory, stream, full_results):
    executor = FlashblockExecutor(block_factory.chain())
    assert run_to_completion(executor.apply_steps(stream[0], shared_result=full_results[0])).status == "VALID"
    result = run_to_completion(executor.apply_steps(stream[1], shared_result=full_results[2]))
    assert result.status == "VALID" and executor.followed_block(stream[0].payload_id).steps[1].shared_result is None


@pytest.mark.parametrize("uses_shared_results", [True, False])
def test_import_of_partly_followed_block_executes_only_the_rest(
    block_factory, stream, validator, full_results, uses_shared_results, monkeypatch
):
    executor = (
        follow_with_full_results(block_factory, stream[:2], full_results[:2])[0]
        if uses_shared_results
        else FlashblockExecutor(block_factory.chain())
    )
    if not uses_shared_results:
        assert [executor.apply(each).status for each in stream[:2]] == ["VALID"] * 2
    block = validator.followed_block(stream[0].payload_id).assembled().block
    known = executor.decoded_prefix(block)
    assert [tx.raw for tx in known] == list(block.transactions[:-2]) and not any(tx.sender_unknown for tx in known)
    executed = []
    append = OpenBlock.append
    monkeypatch.setattr(
        OpenBlock, "append", lambda self, tx, **more: executed.append(tx.raw) or append(self, tx, **more)
    )
    assert executor.import_block(block).status == "VALID"
    assert executed == list(block.transactions[-2:])


def test_outcome_is_shared_for_empty_flashblock(block_factory, monkeypatch):
    """Otherwise a follower would have to materialize the previous outcomes just to execute nothing."""
    stream = block_factory.flashblocks(
        block_factory.block.header,
        block_factory.state,
        [[block_factory.transfer(0, 0)], [], [block_factory.transfer(1, 0)]],
    )
    validator = FlashblockExecutor(block_factory.chain())
    assert [validator.apply(each).status for each in stream] == ["VALID"] * 4
    full_results = [
        ExecutionResult.from_bytes(validator.full_execution_result(stream[0].payload_id, index).to_bytes())
        for index in range(4)
    ]
    monkeypatch.setattr(OpenBlock, "assemble", None)
    executor, bad_results = follow_with_full_results(block_factory, stream, full_results)
    assert executor.insert_into_chain(stream[-1].diff.block_hash) and bad_results == []


def test_empty_flashblock_after_a_shared_outcome_does_not_build_the_state(block_factory):
    pieces = [[block_factory.transfer(0, 0)], [], [], [block_factory.transfer(1, 0)], []]
    stream = block_factory.flashblocks(block_factory.block.header, block_factory.state, pieces)
    validator, builder = (FlashblockExecutor(block_factory.chain()) for _ in range(2))
    for each in stream:
        validator.apply(each)
        result = validator.full_execution_result(each.payload_id, each.index)
        shared = {"shared_result": result} if each.diff.transactions else {}
        assert run_to_completion(builder.apply_steps(each, committed=True, **shared)).status == "VALID"
    followed = builder.followed_block(stream[0].payload_id)
    assert not any(step.assembled or step.materialized for step in followed.steps)
    assert followed.copy_open_block().assemble().header.hash == stream[-1].diff.block_hash
    other_hash = msgspec.structs.replace(stream[3], index=len(stream))
    assert builder.apply(other_hash, committed=True).status == "INVALID"
