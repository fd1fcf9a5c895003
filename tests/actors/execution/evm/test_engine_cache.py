"""The compiled EVM engine is cached once for all processes, and trusted only if no other user can write it."""

import functools
import os
from pathlib import Path

import pytest

from flashblocks.actors.execution.evm import engine_cache
from flashblocks.actors.execution.evm.engine_cache import cache_directory, load_engine
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.wasm import Module


@pytest.fixture(scope="module")
def compile_once():
    """Return a cached `Module.compile`, because compiling takes half a second."""
    cached = functools.cache(Module.compile)
    yield cached
    cached.cache_clear()  # wasmtime cannot free a module once the interpreter is exiting


@pytest.fixture(autouse=True)
def compiled(monkeypatch: pytest.MonkeyPatch, compile_once) -> list[int]:
    """Reset the engine as in a new process, and return a list with one entry per compilation."""
    times: list[int] = []

    def counted(raw: bytes) -> Module:
        times.append(len(raw))
        return compile_once(raw)

    monkeypatch.setattr(Module, "compile", staticmethod(counted))
    monkeypatch.setattr(backend, "_idle_instances", [])
    return times


def reload_engine(directory: Path) -> None:
    backend._selected_module.clear()
    load_engine(directory)
    assert backend.is_selected()
    backend.warm_up()


@pytest.mark.extended
def test_engine_is_compiled_once(tmp_path: Path, compiled: list[int]) -> None:
    for _ in range(3):
        reload_engine(tmp_path / "cache")
    assert len(compiled) == 1
    (file,) = (tmp_path / "cache").iterdir()
    assert file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("other", ["platform.machine", "flashblocks.execution.evm.wasm.VERSION"])
def test_cache_file_depends_on_processor_and_wasmtime_version(
    tmp_path: Path, compiled: list[int], monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    reload_engine(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(other, (lambda: "another") if other == "platform.machine" else "0")
        reload_engine(tmp_path)
    reload_engine(tmp_path)
    assert (len(compiled), len(list(tmp_path.iterdir()))) == (2, 2)


@pytest.mark.parametrize("spoil", ["directory", "file", "content", "zeros", "link"])
def test_recompiles_when_cache_file_is_untrusted_or_corrupt(tmp_path: Path, compiled: list[int], spoil: str) -> None:
    reload_engine(tmp_path)
    (file,) = tmp_path.iterdir()
    if spoil == "content":
        file.write_bytes(b"something else")
    elif spoil == "zeros":
        content = file.read_bytes()
        file.unlink()  # this process may have mapped it
        file.write_bytes(content[:65536] + bytes(65536) + content[131072:])
    elif spoil == "link":
        other = tmp_path.parent / "elsewhere"
        os.replace(file, other)
        file.symlink_to(other)
    else:
        (tmp_path if spoil == "directory" else file).chmod(0o777)
    reload_engine(tmp_path)
    reload_engine(tmp_path)  # from the repaired cache
    assert len(compiled) == 2


def test_compiles_when_cache_directory_is_unusable(tmp_path: Path, compiled: list[int]) -> None:
    (tmp_path / "file").write_text("in the way")
    reload_engine(tmp_path / "file" / "cache")
    assert len(compiled) == 1


def test_compiles_without_home_directory(monkeypatch: pytest.MonkeyPatch, compiled: list[int]) -> None:
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    backend._selected_module.clear()
    load_engine()
    assert len(compiled) == 1


def test_cache_directory_follows_xdg_cache_home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert cache_directory() == tmp_path / "flashblocks"
    assert engine_cache.WRITABLE_BY_OTHERS == 0o022
