"""Warm up the EVM. The first transaction of a process costs a second for importing modules and building tables.

A client that starts building or validating must not pay that in its first block, which has deadlines.
"""

import asyncio
import os
import time
from contextlib import suppress

from flashblocks.actors.execution.evm.engine_cache import load_engine
from flashblocks.actors.execution.evm.native_libraries import load_native_libraries
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.evm import backend
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.wire.engine import PayloadAttributes

INTERPRETER_LOAD_DELAY_S = 20.0
IDLE_CPU_SHARE_MAX = 0.07
"""A process that uses less than this fraction of a CPU second counts as idle. A test suite needs about 0.1."""
LOAD_PER_PROCESSOR_MAX = 2.0
"""Above this load average, a process may use little CPU time only because it gets little."""


def warm_up(chain: Chain, platform: Platform = REAL_PLATFORM) -> None:
    """Execute a throwaway block on the head. Takes about a second of CPU, once per process.

    A simulated process only loads the EVM, because loading modules takes no virtual time.
    """
    load_engine()
    if platform.simulated:
        return
    backend.warm_up()
    head = chain.head
    assert head.state is not None
    attributes = PayloadAttributes(
        timestamp=head.header.timestamp + 1,
        prev_randao=bytes(32),
        fee_recipient=bytes(20),
        parent_beacon_block_root=bytes(32),
        gas_limit=head.header.gas_limit,
        min_base_fee=0 if chain.spec.is_jovian(head.header.timestamp + 1) else None,
    )
    deposit = encode_deposit(
        source_hash=bytes(32),
        sender=TEST_ACCOUNTS[0].address,
        to=TEST_ACCOUNTS[1].address,
        mint=0,
        value=0,
        gas_limit=100_000,
        data=b"",
    )
    try:
        block = OpenBlock.start(chain.spec, head.header, head.state, attributes)
        block.append(deposit)
        block.assemble()
    except ExecutionError:
        pass  # the block only serves to load the modules


def warm_up_process() -> None:
    """Warm up this process on a throwaway chain, so that processes forked from it are warm too."""
    load_native_libraries()
    spec, block, state = load_genesis(default_genesis())
    warm_up(Chain(spec, ChainBlock(block.header, (), (), state)))


async def load_interpreter_when_idle(platform: Platform = REAL_PLATFORM) -> None:
    """Load py-evm once the process is idle, so that it delays no trace, cluster start or transaction."""
    if platform.simulated:
        return
    await asyncio.sleep(INTERPRETER_LOAD_DELAY_S)
    used_s = float("-inf")
    while time.process_time() - used_s > IDLE_CPU_SHARE_MAX or _is_overloaded():
        used_s = time.process_time()
        await asyncio.sleep(1.0)
    with suppress(MemoryError):  # its first use tries again
        await asyncio.to_thread(backend.load_interpreter)


def _is_overloaded() -> bool:
    return os.getloadavg()[0] > LOAD_PER_PROCESSOR_MAX * (os.cpu_count() or 1)
