"""The revm backend, including its built-in precompiles and host callbacks, compared with the interpreter."""

import gc
import gzip
import random
import resource
import shutil
import signal
import subprocess
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from flashblocks.execution.errors import OutOfTime, WasmTrap
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.evm.precompiles import BLAKE2F, BN254_ADD, RIPEMD160
from flashblocks.execution.evm.revm_host import RevmInstance
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.rpc.calls import AccountOverride, call
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE
from flashblocks.execution.state.world import Account

TARGET = b"\x33" * 20
ENGINE = Path(backend.__file__).parent / "engine"
FORWARD_CALLDATA = "calldatasize push0 push0 calldatacopy push0 push0 calldatasize push0 {number} gas staticcall"
RETURN_CALL_RESULT = (
    "push0 mstore gas 32 mstore returndatasize push0 64 returndatacopy returndatasize 64 add push0 return"
)


def call_on_both_engines(chain: Any, **message: Any) -> list[tuple[Any, ...]]:
    """Run a call on revm and on the interpreter, and return both results."""
    from flashblocks.execution.state.block_state import BlockState

    def interpreted(*arguments: Any) -> BlockState:
        state = BlockState(*arguments)
        state.force_interpreter = True
        return state

    found = [
        call(chain.spec, chain.head, chain.state, to=TARGET, journal=journal, **message)
        for journal in (BlockState, interpreted)
    ]
    return [(each.output, each.gas_used, each.error, each.revert_data, each.logs) for each in found]


def code_override(source: str, **more: Any) -> dict[str, Any]:
    return {"overrides": {TARGET: AccountOverride(code=assemble(source), **more)}}


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("dup1", "stack underflow"),
        ("1 dup2", "stack underflow"),
        ("1 swap1", "stack underflow"),
        ("push0 " * 1_024 + "dup16", "stack limit reached 1024 (1023)"),
    ],
    ids=lambda value: value[-16:],
)
def test_stack_underflow_is_not_reported_as_an_overflow(chain: Any, source: str, error: str) -> None:
    on_revm, interpreted = call_on_both_engines(chain, **code_override(source))
    assert on_revm == interpreted and on_revm[2] == error


def precompile_inputs(number: int, rng: random.Random) -> list[bytes]:
    if number == BLAKE2F:
        rounds = [0, 1, 9, 10, 11, 25, 10_003]
        valid = [count.to_bytes(4, "big") + rng.randbytes(208) + bytes((count % 2,)) for count in rounds]
        return [*valid, valid[0][:-1], valid[0] + b"\0", valid[0][:-1] + b"\2", b""]
    if number == BN254_ADD:
        point = (1, 2)
        double = (
            1368015179489954701390400359078579693043519447331113978918064868415326638035,
            9918110051302171585080402603319702774565515993150576347155970296011118125764,
        )
        field = 21888242871839275222246405745257275088696311157297823662689037894645226208583
        points = [(0, 0), point, double, (1, field - 2), (1, 3), (field, 0), (0, 5), (1 + field, 2)]
        pairs = [b"".join(n.to_bytes(32, "big") for n in (*a, *b)) for a in points for b in points]
        return [*pairs, pairs[9][:70], pairs[9] + b"more", b""]
    return [rng.randbytes(size) for size in (0, 1, 31, 32, 33, 55, 56, 64, 119, 128, 1_000)]


@pytest.mark.parametrize("number", [2, RIPEMD160, 4, BN254_ADD, BLAKE2F])
def test_builtin_precompiles_match_interpreter(chain: Any, number: int) -> None:
    source = code_override(FORWARD_CALLDATA.format(number=number) + " " + RETURN_CALL_RESULT)
    for data in precompile_inputs(number, random.Random(number)):
        revm, interpreter = call_on_both_engines(chain, data=data, gas=400_000, **source)
        assert revm == interpreter, data.hex()


@pytest.mark.parametrize(
    "source",
    [
        "push0 push0 revert",
        "bad: @bad jump",
        "1 jump",
        "pop",
        "0xfe push0 mstore8 1 push0 return",
        "1 2 3 returndatacopy",
        "x: push0 @x jump",
        "push0 0xef push0 mstore8 1 push0 push0 create push0 mstore 32 push0 return",
        "5 1 sstore 1 sload push0 mstore 32 push0 return",
        "100 push0 push0 push0 push0 address gas call pop",  # a self-call with value
        "push0 " + "iszero " * 5_000 + "push0 mstore 32 push0 return",
        "push0 " * 1_024 + "push0",  # one word above the stack limit
        "again: push0 @again jump",  # a stack that overflows in a loop
        "again: @again",
        "0x" + "ff" * 32 + " dup1 mstore",
        "0x" + "ff" * 32 + " push0 return",
        "0x" + "ff" * 32 + " jump",
        "1 0x" + "ff" * 32 + " jumpi",
        "5 jump 0x5b5b",  # into the data of a PUSH
        "0x" + "ff" * 32 + " dup1 exp dup1 mul dup1 0x" + "ff" * 32 + " sdiv push0 sstore",
        "300 1 shl 300 1 shr 256 sar 0x" + "ff" * 32 + " byte",
    ],
)
def test_gas_and_errors_match_interpreter(chain: Any, source: str) -> None:
    revm, interpreter = call_on_both_engines(chain, gas=200_000, **code_override(source, balance=10**9, state={1: 7}))
    assert revm == interpreter


def test_remembered_hashes_of_two_words_are_not_confused(chain: Any) -> None:
    """There are more inputs than revm remembers, and each differs from zero in one bit."""
    source = code_override("64 push0 push0 calldatacopy 64 push0 keccak256 push0 mstore 32 push0 return")
    for number in (0, *(1 << bit for bit in range(512))):
        data = number.to_bytes(64)
        assert call(chain.spec, chain.head, chain.state, to=TARGET, data=data, **source).output == keccak256(data)


@pytest.mark.parametrize("opcode", [0x0C, 0x1E, 0x21, 0x4B, 0xE6, 0xFE])
def test_invalid_opcode_error_matches_interpreter(chain: Any, opcode: int) -> None:
    revm, interpreter = call_on_both_engines(
        chain, gas=100_000, overrides={TARGET: AccountOverride(code=b"\x5f" + bytes((opcode,)))}
    )
    assert revm == interpreter
    assert "invalid opcode" in revm[2]


@pytest.mark.parametrize("slots", [{}, {1: 1}], ids=["free", "taken"])
def test_creation_collides_with_existing_storage(chain: Any, slots: dict[int, int]) -> None:
    """EIP-7610: storage causes a collision even if the account has no nonce and no code."""
    created_address = keccak256(b"\xff" + TARGET + bytes(32) + keccak256(b""))[12:]
    code = assemble("push0 push0 push0 push0 create2 push0 mstore gas 32 mstore 64 push0 return")
    storage = trie.update(None, {hashed_slot(slot): value for slot, value in slots.items()})
    state = chain.state.with_accounts({hashed_address(created_address): Account(0, 1, NO_CODE, storage)})
    modified_chain = SimpleNamespace(spec=chain.spec, head=chain.head, state=state)
    revm, interpreter = call_on_both_engines(
        modified_chain, gas=1_000_000, overrides={TARGET: AccountOverride(code=code)}
    )
    assert revm == interpreter
    assert int.from_bytes(revm[0][:32], "big") == (0 if slots else int.from_bytes(created_address, "big"))


def test_instance_is_usable_after_deadline_abort(chain: Any) -> None:
    ticks = iter(range(10**6))
    endless = {"to": TARGET, **code_override("x: @x jump")}
    with pytest.raises(OutOfTime):
        call(chain.spec, chain.head, chain.state, gas=10**9, deadline=3.0, clock=lambda: next(ticks), **endless)
    assert call(chain.spec, chain.head, chain.state, gas=50_000, **endless).error == "out of gas"


@pytest.mark.parametrize(
    "body", ["", "gas balance pop", "gas sload pop", "push0 push0 push0 push0 1 gas staticcall pop"]
)
def test_ctrl_c_aborts_a_call_and_leaves_the_instance_usable(chain: Any, body: str) -> None:
    endless = {"to": TARGET, **code_override(f"x: {body} @x jump")}
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    gc.disable()  # Python ignores an interrupt in a finalizer
    try:
        for _ in range(10):
            assert call(chain.spec, chain.head, chain.state, gas=50_000, **endless).error == "out of gas"
            with pytest.raises(KeyboardInterrupt) as caught:
                signal.setitimer(signal.ITIMER_VIRTUAL, 0.005)
                call(chain.spec, chain.head, chain.state, gas=10**12, **endless)
            traceback.clear_frames(caught.tb)  # as unittest does
    finally:
        gc.enable()
        signal.signal(signal.SIGVTALRM, previous)


def test_deadline_is_checked_before_every_host_precompile(chain: Any) -> None:
    clock_reads = iter(range(10**6))
    loop = code_override("x: push0 push0 push0 push0 1 gas staticcall pop @x jump")
    with pytest.raises(OutOfTime):
        call(
            chain.spec,
            chain.head,
            chain.state,
            to=TARGET,
            gas=10**9,
            deadline=9.0,
            clock=lambda: next(clock_reads),
            **loop,
        )
    assert next(clock_reads) == 10


def test_instance_over_memory_limit_is_not_reused(chain: Any) -> None:
    for source, is_kept in (("1 100 mstore", True), ("1 100000000 mstore", False)):
        backend._idle_instances.clear()
        assert call(chain.spec, chain.head, chain.state, to=TARGET, gas=10**12, **code_override(source)).error is None
        assert bool(backend._idle_instances) is is_kept


@pytest.fixture
def fallbacks(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[backend.Fallback]]:
    """Start without idle instances and without the garbage collector; return the reasons of all fallbacks."""
    reasons: list[backend.Fallback] = []
    backend.select_module(backend.selected_module())
    backend.load_interpreter()
    monkeypatch.setattr(backend, "on_fallback", lambda reason, _: reasons.append(reason))
    gc.disable()
    yield reasons
    gc.enable()
    backend.revm_faults.clear()


def address_space_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()


@pytest.mark.parametrize("ending", ["out of gas", "deadline", "trap"])
def test_dropped_instance_is_unmapped_at_once(
    chain: Any, fallbacks: list[backend.Fallback], monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    def trap(*_: Any) -> None:
        raise WasmTrap("unreachable")

    ticks = iter(range(10**6))
    message: dict[str, Any] = {"gas": 50_000, **code_override("stop")}
    if ending == "trap":
        monkeypatch.setattr(RevmInstance, "_execute", trap)
    elif ending == "deadline":
        endless = code_override("1 50000000 mstore x: @x jump")
        message = {"gas": 10**12, "deadline": 9.0, "clock": lambda: next(ticks), **endless}
    else:
        message = {"gas": 10**12, **code_override("1 50000000 mstore 1 4000000000 mstore")}
    before = address_space_bytes()
    with suppress(OutOfTime):
        call(chain.spec, chain.head, chain.state, to=TARGET, **message)
    assert address_space_bytes() - before < 1 << 30  # an instance maps 4 GiB
    assert fallbacks == ([backend.Fallback.FAULT] if ending == "trap" else [])


@pytest.mark.release
@pytest.mark.timeout(900)
def test_memory_returns_after_a_thousand_large_calls(chain: Any, fallbacks: list[backend.Fallback]) -> None:
    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    recursive = code_override("200000 mload push0 push0 push0 push0 push0 address gas call")  # 75 MB over all frames
    before = resident_bytes()
    for _ in range(1_000):
        assert call(chain.spec, chain.head, chain.state, to=TARGET, gas=50_000_000, **recursive).error is None
    assert resident_bytes() - before < 50_000_000
    assert fallbacks == []


def test_idle_instances_share_one_memory_limit(fallbacks: list[backend.Fallback]) -> None:
    for instance in [backend._acquire_instance() for _ in range(60)]:
        backend._release_instance(instance)
    assert 1 < len(backend._idle_instances) < 60
    assert sum(instance.pages for instance in backend._idle_instances) <= backend.IDLE_PAGES_MAX


def test_falls_back_when_address_space_is_limited(chain: Any, fallbacks: list[backend.Fallback]) -> None:
    limits = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (address_space_bytes() + (1 << 30), limits[1]))
    try:
        result = call(chain.spec, chain.head, chain.state, to=TARGET, **code_override("1 push0 return"))
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)
    assert (result.output, set(fallbacks)) == (b"\0", {backend.Fallback.OUT_OF_MEMORY})


@pytest.mark.parametrize("code", ["ef01", "ef0100", "ef0101" + "44" * 20, "ef0100" + "44" * 21])
def test_malformed_delegation_is_invalid_code(chain: Any, fallbacks: list[backend.Fallback], code: str) -> None:
    malformed = AccountOverride(code=bytes.fromhex(code))
    caller = AccountOverride(code=assemble(f"{FORWARD_CALLDATA.format(number=0x5555)} {RETURN_CALL_RESULT}"))
    for overrides in ({TARGET: malformed}, {TARGET: caller, (0x5555).to_bytes(20): malformed}):
        revm, interpreter = call_on_both_engines(chain, gas=1_000_000, overrides=overrides)
        assert revm == interpreter
    assert fallbacks == []


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_committed_wasm_is_reproducible_from_crate(tmp_path: Path) -> None:
    if not has_rust_toolchain():
        pytest.skip("requires the Rust version in rust-toolchain.toml and its WebAssembly target")
    shutil.copytree(ENGINE, tmp_path / "flashblocks/execution/evm/engine")
    shutil.copy(ENGINE.parents[3] / "Makefile", tmp_path)
    subprocess.run(["make", "engine"], cwd=tmp_path, check=True)
    for committed in ENGINE.parent.glob("*.wasm.gz"):
        built = tmp_path / "flashblocks/execution/evm" / committed.name
        assert gzip.decompress(built.read_bytes()) == gzip.decompress(committed.read_bytes()), committed.name


def has_rust_toolchain() -> bool:
    if shutil.which("cargo") is None or shutil.which("rustc") is None:
        return False
    commands = ["rustc", "--version"], ["rustc", "--print", "target-libdir", "--target", "wasm32-unknown-unknown"]
    version, libraries = (subprocess.run(each, check=False, capture_output=True, text=True).stdout for each in commands)
    wanted = (ENGINE / "rust-toolchain.toml").read_text()
    return f'"{(version.split() or ["", "none"])[1]}"' in wanted and Path(libraries.strip()).is_dir()


def test_licence_file_matches_locked_crates() -> None:
    locked = (ENGINE / "Cargo.lock").read_text()
    named = [
        line.split()[:2]
        for line in (ENGINE.parent / "LICENSE.engine").read_text().splitlines()
        if "Copyright (c)" in line
    ]
    crates = [(name, version) for name, version in named if version[0].isdigit()]
    assert len(crates) > 10
    for name, version in crates:
        assert f'name = "{name}"\nversion = "{version}"\n' in locked, name
