"""The forks that the tests compare, and switching a test chain to one of them."""

from typing import Any

import msgspec

from flashblocks.execution.chain_spec import ChainSpec

NO_HOLOCENE = {"holocene_time": None, "isthmus_time": None}
FORKS: dict[str, dict[str, Any]] = {
    "ecotone": {"fjord_time": None, "granite_time": None, **NO_HOLOCENE},
    "fjord": {"granite_time": None, **NO_HOLOCENE},
    "granite": NO_HOLOCENE,
    "holocene": {"isthmus_time": None},
    "isthmus": {"isthmus_time": 0},
    "jovian": {"isthmus_time": 0, "jovian_time": 0},
}


def switch_to_fork(chain: Any, fork: str) -> None:
    """Make the next block of `chain` follow the rules of `fork`."""
    extra = {"jovian": b"\1" + chain.head.extra_data[1:] + bytes(8)}.get(fork, chain.head.extra_data)
    if "holocene_time" in FORKS[fork]:
        extra = b""
    chain.head = msgspec.structs.replace(chain.head, extra_data=extra)
    chain.spec = ChainSpec(chain_id=901, **FORKS[fork])
