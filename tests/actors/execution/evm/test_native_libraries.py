"""The precompiles work, and leave no files behind, however the machine restricts the loading of native code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.file_systems import tmpfs

pytest.importorskip("mclbn256")
pytestmark = pytest.mark.extended

TWICE_THE_GENERATOR_X = "030644e72e131a029b85045b68181585d97816a916871ca8d3c208c16d87cfd3"
HIDE_X86_WHEELS = "import sys; sys.modules.update(mclbn256=None, blake2b=None)\n"
PROGRAM = """
import json, sys
from types import SimpleNamespace
from prometheus_client import CollectorRegistry
from flashblocks.actors.execution.evm.engine_fallbacks import report_engine_fallbacks
from flashblocks.actors.execution.warm_up import warm_up_process
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.evm import precompiles
from flashblocks.execution.rpc.calls import call

warnings = []
report_engine_fallbacks(CollectorRegistry(), SimpleNamespace(warning=lambda _, error, **__: warnings.append(error)))
warm_up_process()
spec, block, state = load_genesis(default_genesis())
data = b"".join(word.to_bytes(32) for word in (1, 2, 2))
output = call(spec, block.header, state, to=precompiles.address(7), data=data, gas=100_000).output
print(json.dumps([output[:32].hex(), "py_ecc" in sys.modules, warnings]))
"""


def multiply_point(temporary: Path, cache: Path, before: str = "") -> tuple[bool, list[str]]:
    """Call ecMul in a new process. Return whether it loaded the Python code, and the errors that were logged."""
    environment = {**os.environ, "TMPDIR": str(temporary), "XDG_CACHE_HOME": str(cache)}
    done = subprocess.run(
        [sys.executable, "-c", before + PROGRAM], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    x, loaded_python, warnings = json.loads(done.stdout)
    assert x == TWICE_THE_GENERATOR_X
    assert [path for path in (*temporary.rglob("*"), *cache.rglob("*")) if path.name.startswith("tmp")] == []
    return loaded_python, warnings


@pytest.mark.parametrize(("before", "modules"), [("", 1), (HIDE_X86_WHEELS, 2)], ids=["x86", "other"])
def test_webassembly_precompiles_are_compiled_and_cached_only_without_the_wheels(tmp_path, before, modules):
    assert multiply_point(tmp_path, tmp_path / "cache", before) == (False, [])
    assert len(list(tmp_path.glob("cache/flashblocks/*"))) == modules


@pytest.mark.parametrize("options", ["noexec", "size=1m"])
def test_webassembly_replaces_a_library_that_cannot_be_unpacked(tmp_path, options):
    with tmpfs(tmp_path / "t", options) as temporary:
        assert multiply_point(temporary, temporary / "cache") == (False, [])


@pytest.mark.parametrize("before", ["", HIDE_X86_WHEELS], ids=["x86", "other"])
def test_process_that_may_not_generate_code_uses_the_interpreter(tmp_path, before):
    """This is systemd's MemoryDenyWriteExecute."""
    deny = "import ctypes; assert ctypes.CDLL(None).prctl(65, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0\n"
    if subprocess.run([sys.executable, "-c", deny], capture_output=True, check=False).returncode:
        pytest.skip("needs Linux 6.3")
    _, warnings = multiply_point(tmp_path, tmp_path / "cache", deny + before)
    assert any("wasmtime cannot run" in warning for warning in warnings)
