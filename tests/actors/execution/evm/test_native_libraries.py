"""The precompiles work, and leave no files behind, however the machine restricts the loading of native code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.file_systems import tmpfs

pytest.importorskip("mclbn256")
pytestmark = pytest.mark.extended

TWICE_THE_GENERATOR_X = "030644e72e131a029b85045b68181585d97816a916871ca8d3c208c16d87cfd3"
PROGRAM = """
import json
from types import SimpleNamespace
from prometheus_client import CollectorRegistry
from flashblocks.actors.execution.evm import native_libraries
from flashblocks.actors.execution.evm.engine_fallbacks import report_engine_fallbacks
from flashblocks.actors.execution.warm_up import warm_up_process
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.evm import precompiles
from flashblocks.execution.rpc.calls import call

native_libraries.SPARE_DIRECTORIES = ()
warnings = []
report_engine_fallbacks(CollectorRegistry(), SimpleNamespace(warning=lambda _, error, **__: warnings.append(error)))
warm_up_process()
spec, block, state = load_genesis(default_genesis())
data = b"".join(word.to_bytes(32) for word in (1, 2, 2))
output = call(spec, block.header, state, to=precompiles.address(7), data=data, gas=100_000).output
print(json.dumps([output[:32].hex(), precompiles.bn254_library() is not None, warnings]))
"""


def multiply_point(temporary: Path, cache: Path, before: str = "") -> tuple[bool, list[str]]:
    """Call ecMul in a new process. Return whether it was native, and the errors that were logged at startup."""
    environment = {**os.environ, "TMPDIR": str(temporary), "XDG_CACHE_HOME": str(cache)}
    done = subprocess.run(
        [sys.executable, "-c", before + PROGRAM], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    x, is_native, warnings = json.loads(done.stdout)
    assert x == TWICE_THE_GENERATOR_X
    assert [path for path in (*temporary.rglob("*"), *cache.rglob("*")) if path.name.startswith("tmp")] == []
    return is_native, warnings


@pytest.mark.parametrize("options", ["noexec", "size=1m"])
def test_library_loads_from_the_cache_directory_instead(tmp_path, options):
    with tmpfs(tmp_path / "t", options) as temporary:
        assert multiply_point(temporary, tmp_path / "cache") == (True, [])


@pytest.mark.parametrize(("options", "cause"), [("noexec", "mounted noexec;"), ("size=1m", "No space left")])
def test_python_replaces_a_library_that_loads_from_nowhere(tmp_path, options, cause):
    with tmpfs(tmp_path / "t", options) as temporary:
        is_native, (warning,) = multiply_point(temporary, temporary / "cache")
    assert not is_native
    assert cause in warning and "set TMPDIR" in warning


def test_process_that_may_not_generate_code_uses_the_interpreter(tmp_path):
    """This is systemd's MemoryDenyWriteExecute."""
    deny = "import ctypes; assert ctypes.CDLL(None).prctl(65, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0\n"
    if subprocess.run([sys.executable, "-c", deny], capture_output=True, check=False).returncode:
        pytest.skip("needs Linux 6.3")
    _, warnings = multiply_point(tmp_path, tmp_path / "cache", deny)
    assert any("wasmtime cannot run" in warning for warning in warnings)
