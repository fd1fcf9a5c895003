"""The `wasmtime` features that we use, especially its ctypes layer. An incompatible version fails here first."""

from pathlib import Path

import pytest
import wasmtime

from flashblocks.execution.errors import WasmTrap
from flashblocks.execution.evm.wasm import Instance, Module

SOURCE = """
(module
  (import "host" "answer" (func $answer))
  (memory (export "memory") 1 65536)
  (func (export "ask") (param i32 i64) (result i64)
    (i64.store (local.get 0) (local.get 1))
    (call $answer)
    (i64.load (local.get 0)))
  (func (export "grow") (result i32) (memory.grow (i32.const 100)))
  (func (export "fail") (unreachable))
  (func (export "wide") (param i64) (result i64)
    (i64.mul_wide_u (local.get 0) (i64.const 0x100000000))
    (drop)))
"""


@pytest.fixture(scope="module")
def module() -> Module:
    return Module.compile(bytes(wasmtime.wat2wasm(SOURCE)))


def create_instance(module: Module) -> tuple[Instance, list[int]]:
    seen: list[int] = []

    def answer() -> None:
        seen.append(int.from_bytes(instance.memory[8:16], "little"))
        instance.memory[8:16] = (seen[-1] + 1).to_bytes(8, "little")

    instance = Instance(module, {"answer": answer})
    return instance, seen


def test_call_passes_integers_and_host_shares_memory(module: Module) -> None:
    instance, seen = create_instance(module)
    ask = instance.function("ask")
    for number in (0, 7, (1 << 64) - 2):
        assert ask(8, number) == number + 1
    assert seen == [0, 7, (1 << 64) - 2]


def test_memory_does_not_move_when_it_grows(module: Module) -> None:
    instance, _ = create_instance(module)
    instance.memory[0] = 5
    assert instance.function("grow")() == 1
    end = 101 << 16
    instance.memory[end - 1] = 9
    assert (instance.memory[0], instance.memory[end - 1]) == (5, 9)


def test_wide_arithmetic_is_enabled(module: Module) -> None:
    instance, _ = create_instance(module)
    assert instance.function("wide")(3) == 3 << 32


def test_trap_raises_with_its_message(module: Module) -> None:
    instance, _ = create_instance(module)
    with pytest.raises(WasmTrap, match="unreachable"):
        instance.function("fail")()


@pytest.mark.parametrize("body", ["(func $f unreachable) (start $f)", '(data (i32.const 65536) "x")'])
def test_instantiation_error_is_not_reported_as_lack_of_memory(body: str) -> None:
    broken = Module.compile(bytes(wasmtime.wat2wasm(f'(module (memory (export "memory") 1) {body})')))
    with pytest.raises(WasmTrap, match=r"unreachable|out of bounds"):
        Instance(broken, {})


def test_serialized_machine_code_loads(module: Module, tmp_path: Path) -> None:
    code = module.machine_code()
    file = tmp_path / "code"
    file.write_bytes(code)
    assert create_instance(Module.load(str(file)))[0].function("ask")(8, 1) == 2
    for number, other in enumerate((b"something else", code[: len(code) // 2])):
        file = tmp_path / str(number)
        file.write_bytes(other)
        with pytest.raises(wasmtime.WasmtimeError):
            Module.load(str(file))
