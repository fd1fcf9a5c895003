"""eth_createAccessList: find the accounts and slots that a call accesses (EIP-2930).

Importing this module imports py-evm, like the tracers.
"""

from functools import partial
from typing import Any

import msgspec

from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import AccessList
from flashblocks.execution.rpc.calls import as_transaction, call
from flashblocks.execution.rpc.tracers.access_list import AccessListTracer
from flashblocks.execution.rpc.tracers.reexecution import TracedState
from flashblocks.execution.state.world import WorldState

ROUNDS_MAX = 16  # a list changes gas costs, so a call that inspects its gas may then access other state


class CreatedAccessList(msgspec.Struct, frozen=True):
    """The access list, the gas that the call uses with it, and the call's error, if any."""

    access_list: AccessList
    gas_used: int
    error: str | None


def create_access_list(spec: ChainSpec, header: Header, state: WorldState, **message: Any) -> CreatedAccessList:
    """Run a call repeatedly until its access list stops changing. Arguments and errors are those of `calls.call`."""
    for _ in range(ROUNDS_MAX):
        tracer = AccessListTracer()
        tx = as_transaction(message, 0)
        result = call(spec, header, state, journal=partial(TracedState, tracer=tracer, tx=tx), **message)
        message["access_list"] = found = tracer.result()
        if found == tx.access_list:
            break
    return CreatedAccessList(found, result.gas_used, tracer.error or result.error)
