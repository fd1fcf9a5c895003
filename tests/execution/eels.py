"""Access to EELS, Ethereum's executable specification, which is the oracle for differential tests."""

import importlib
import sys
from types import SimpleNamespace
from typing import Any

from eth_keys import keys
from eth_keys.exceptions import BadSignature

RECURSION_LIMIT = 40_000  # more than EELS sets for itself


def _recover(signature: bytes, digest: bytes, hasher: None) -> Any:
    """Stand in for coincurve's `PublicKey.from_signature_and_message`, with eth-keys' arithmetic in Python."""
    try:
        key = keys.Signature(signature).recover_public_key_from_msg_hash(digest).to_bytes()
    except BadSignature as error:
        raise ValueError(error) from None
    if not any(key):
        raise ValueError("the point at infinity")
    return SimpleNamespace(format=lambda compressed: b"\x04" + key)


def import_eels() -> None:
    """Import EELS. It needs one function of coincurve, which has no wheel for this Python."""
    limit = sys.getrecursionlimit()
    sys.modules["coincurve"] = SimpleNamespace(PublicKey=SimpleNamespace(from_signature_and_message=_recover))
    try:
        import ethereum.crypto.elliptic_curve  # noqa: F401
    finally:
        del sys.modules["coincurve"]  # eth-keys would prefer it to its own arithmetic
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
