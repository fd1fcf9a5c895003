import subprocess
import sys

import pytest

from flashblocks.actors.execution.warm_up import warm_up
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain


def test_warming_up_leaves_the_chain_as_it_was() -> None:
    spec, block, state = load_genesis(default_genesis())
    chain = Chain(spec, ChainBlock(block.header, (), (), state))
    root = state.root
    warm_up(chain)
    assert chain.head.hash == block.hash
    assert chain.head.state is not None and chain.head.state.root == root


def test_warm_up_tolerates_a_head_that_cannot_be_built_on() -> None:
    spec, block, state = load_genesis(default_genesis(jovian_time=0))
    warm_up(Chain(spec, ChainBlock(block.header, (), (), state)))


@pytest.mark.extended
def test_clients_start_without_py_evm() -> None:
    """Importing py-evm costs a second of CPU and 15 MB, and only the interpreter needs it."""
    code = (
        "import sys, flashblocks.actors.execution.warm_up as it\n"
        "import flashblocks.actors.builder.actor, flashblocks.actors.fallback_el.actor\n"
        "import flashblocks.actors.rpc_node.actor\n"
        "it.warm_up_process()\n"
        "print('eth' in sys.modules)"
    )
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert found.stdout == "False\n"


@pytest.mark.extended
def test_warm_up_loads_the_interpreter_without_wasmtime() -> None:
    code = (
        "import sys\n"
        "sys.modules['wasmtime'] = None\n"
        "from flashblocks.actors.execution.warm_up import warm_up_process\n"
        "warm_up_process()\n"
        "print('flashblocks.execution.evm.frame' in sys.modules)"
    )
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert found.stdout == "True\n"


@pytest.mark.extended
def test_trap_without_memory_for_the_interpreter_fails_only_that_call() -> None:
    code = """
import re, resource, sys
from flashblocks.actors.execution.warm_up import warm_up_process
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.calls import AccountOverride, call

def run(source):
    overrides = {bytes(20): AccountOverride(code=assemble(source))}
    return call(spec, block.header, state, to=bytes(20), gas=50_000_000, overrides=overrides).output

warm_up_process()
spec, block, state = load_genesis(default_genesis())
used = int(re.search(r"VmData:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10
resource.setrlimit(resource.RLIMIT_DATA, (used + (12 << 20), resource.RLIM_INFINITY))
try:
    run("1 1000000 mstore push0 push0 push0 push0 push0 address gas call")
except MemoryError as error:
    print(error)
print(run("1 push0 return"), "eth" in sys.modules)
"""
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert found.stdout == "not enough memory to load the interpreter\nb'\\x00' False\n"
