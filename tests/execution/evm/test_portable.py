"""Without the wheels that only x86_64 has, compiled code gives the same results on both engines."""

import random
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain_spec import ISTHMUS
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import portable, precompiles, wasm
from flashblocks.execution.rpc import calls
from tests.execution.evm.precompile_calls import BN_ORDER, bn_g1, bn_g2, word
from tests.execution.evm.precompile_vectors import mutated, run_ours, valid_inputs
from tests.support.stubs import raising

pytestmark = pytest.mark.extended


def balanced_pairs(count: int) -> bytes:
    """Return pairs whose product is one only if none of them is left out."""
    return (bn_g1(2) + bn_g2(3)) * (count - 1) + bn_g1(BN_ORDER - 6 * (count - 1)) + bn_g2(1)


@pytest.mark.usefixtures("each_engine")
def test_results_and_errors_match_the_wheels(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    spec, block, state = load_genesis(default_genesis())
    rng = random.Random(11)
    inputs = valid_inputs(rng)
    inputs[precompiles.BN254_PAIRING] += [b"", balanced_pairs(9), bytes(64) + bn_g2(1), bn_g1(1) + bytes(128)]
    cases = [
        (precompiles.address(number), data)
        for number in range(precompiles.BN254_ADD, precompiles.BLAKE2F + 1)
        for valid in inputs[number]
        for data in (valid, b"\xff" + valid[1:], *(mutated(rng, valid) for _ in range(10)))
    ]

    def run_all() -> list[object]:
        return [calls.call(spec, block.header, state, to=to, data=data, gas=500_000) for to, data in cases]

    expected = run_all()
    request.getfixturevalue("without_x86_wheels")
    monkeypatch.setattr(precompiles, "_run_in_py_evm", raising(AssertionError("Python code ran")))
    assert run_all() == expected


def test_threads_do_not_share_an_instance() -> None:
    balanced = balanced_pairs(5)
    portable.load()
    with ThreadPoolExecutor(4) as threads:
        outputs = threads.map(portable.run, ["bn254_pairing"] * 8, [balanced, balanced[192:]] * 4)
    assert list(outputs) == [word(1), word(0)] * 4


@pytest.mark.usefixtures("without_x86_wheels")
def test_python_runs_and_charges_once_if_no_instance_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(portable, "_idle_instances", [])
    reported: list[Exception] = []
    monkeypatch.setattr(portable, "on_failure", reported.append)
    monkeypatch.setattr(wasm, "Instance", raising(MemoryError))
    assert run_ours(precompiles.BN254_ADD, bn_g1(2) + bn_g1(3)) == (bn_g1(5), 150)
    assert run_ours(precompiles.BN254_ADD, word(1) + word(1)) is None
    assert run_ours(precompiles.BN254_MULTIPLY, bn_g1(2) + word(3)) == (bn_g1(6), 6_000)
    assert run_ours(precompiles.BN254_PAIRING, b"") == (word(1), 45_000)
    assert [type(each) for each in reported] == [MemoryError] * 4


@pytest.mark.usefixtures("without_x86_wheels")
def test_deadline_allows_for_the_slower_pairing() -> None:
    state = SimpleNamespace(deadline=0.1, clock=lambda: 0.0, environment=SimpleNamespace(rules=ISTHMUS))
    pairing = precompiles.address(precompiles.BN254_PAIRING)
    precompiles.check_deadline(state, pairing, 1_000_000)
    with pytest.raises(OutOfTime):
        precompiles.check_deadline(state, pairing, 3_000_000)
