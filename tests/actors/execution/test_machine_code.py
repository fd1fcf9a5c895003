"""The engine's machine code: made once for all processes, and trusted only where nobody else can write."""

import os
from pathlib import Path

import pytest

pytest.importorskip("wasmtime")

from flashblocks.actors.execution import machine_code
from flashblocks.actors.execution.machine_code import cache_directory, load_engine
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.wasm import Module


@pytest.fixture(autouse=True)
def compiled(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """As in a new process; how often the engine was compiled."""
    times: list[int] = []
    compile_it = Module.compile

    def counted(raw: bytes) -> Module:
        times.append(len(raw))
        return compile_it(raw)

    monkeypatch.setattr(Module, "compile", staticmethod(counted))
    monkeypatch.setattr(backend, "_idle_instances", [])
    return times


def load_anew(directory: Path) -> None:
    backend._selected_module.clear()
    load_engine(directory)
    assert backend.is_selected()
    backend.warm_up()


def test_it_is_compiled_once(tmp_path: Path, compiled: list[int]) -> None:
    for _ in range(3):
        load_anew(tmp_path / "cache")
    assert len(compiled) == 1
    (file,) = (tmp_path / "cache").iterdir()
    assert file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("other", ["platform.machine", "flashblocks.execution.evm.wasm.VERSION"])
def test_another_processor_or_wheel_has_a_file_of_its_own(
    tmp_path: Path, compiled: list[int], monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    load_anew(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(other, (lambda: "another") if other == "platform.machine" else "0")
        load_anew(tmp_path)
    load_anew(tmp_path)
    assert (len(compiled), len(list(tmp_path.iterdir()))) == (2, 2)


@pytest.mark.parametrize("spoil", ["directory", "file", "content", "link"])
def test_what_is_not_ours_is_not_run(tmp_path: Path, compiled: list[int], spoil: str) -> None:
    load_anew(tmp_path)
    (file,) = tmp_path.iterdir()
    if spoil == "content":
        file.write_bytes(b"something else")
    elif spoil == "link":
        other = tmp_path.parent / "elsewhere"
        os.replace(file, other)
        file.symlink_to(other)
    else:
        (tmp_path if spoil == "directory" else file).chmod(0o777)
    load_anew(tmp_path)
    assert len(compiled) == 2


def test_without_a_place_for_it_each_process_compiles(tmp_path: Path, compiled: list[int]) -> None:
    (tmp_path / "file").write_text("in the way")
    load_anew(tmp_path / "file" / "cache")
    assert len(compiled) == 1


def test_the_place_is_the_users_cache(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert cache_directory() == tmp_path / "flashblocks"
    assert machine_code.WRITABLE_BY_OTHERS == 0o022
