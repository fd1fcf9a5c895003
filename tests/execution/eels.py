"""Access to EELS, Ethereum's executable specification, which is the oracle for differential tests."""

import importlib
import sys
from typing import Any

import pytest

RECURSION_LIMIT = 40_000  # more than EELS sets for itself


def import_eels() -> None:
    """Import EELS, or skip the calling test module if it is unavailable."""
    if sys.version_info >= (3, 13):
        pytest.skip("EELS needs coincurve, which wallycore replaces from Python 3.13 on", allow_module_level=True)
    limit = sys.getrecursionlimit()
    import ethereum  # noqa: F401

    sys.setrecursionlimit(max(limit, RECURSION_LIMIT))


class EelsFork:
    """The modules of one of EELS's forks: "prague" for Isthmus and Jovian, "osaka" for Karst."""

    def __init__(self, name: str) -> None:
        import_eels()
        import flashblocks.execution.evm.frame  # noqa: F401  (import now: it changes the recursion limit)

        def module(path: str) -> Any:
            return importlib.import_module(f"ethereum.forks.{name}.{path}")

        self.fork = module("fork")
        self.state = module("state")
        self.transactions = module("transactions")
        self.types = module("fork_types")
        self.trie = module("trie")
        self.vm = module("vm")
        self.gas = module("vm.gas")
        self.precompiles = module("vm.precompiled_contracts.mapping").PRE_COMPILED_CONTRACTS
