"""A test token exchange (token, pair, factory, router), compiled from the Vyper sources in `contracts/`."""

import hashlib
import json
import os
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import Any

from web3 import Web3

SOURCES = Path(__file__).parent / "contracts"


@cache
def compiled(name: str) -> dict[str, Any]:
    """Return a contract's ABI and bytecode, cached on disk for all test processes."""
    source = (SOURCES / f"{name}.vy").read_text()
    key = hashlib.sha256((source + version("vyper")).encode()).hexdigest()[:16]
    cache_file = SOURCES / "__pycache__" / f"{name}-{key}.json"
    if not cache_file.exists():
        import vyper

        found = vyper.compile_code(source, output_formats=["abi", "bytecode", "blueprint_bytecode"])
        cache_file.parent.mkdir(exist_ok=True)
        temporary = cache_file.with_suffix(f".{os.getpid()}")  # another process may be compiling it too
        temporary.write_text(json.dumps(found))
        temporary.rename(cache_file)
    read: dict[str, Any] = json.loads(cache_file.read_text())
    return read


def interface(name: str, address: str | None = None) -> Any:
    """Return a web3 contract object for encoding calls and decoding events. It needs no connection."""
    return Web3().eth.contract(address=address, abi=compiled(name)["abi"], bytecode=compiled(name)["bytecode"])


def deployment(name: str, *arguments: Any) -> bytes:
    """Return a contract's initcode with its constructor arguments."""
    return bytes.fromhex(interface(name).constructor(*arguments).data_in_transaction[2:])


def blueprint(name: str) -> bytes:
    """Return initcode that deploys the contract as an ERC-5202 blueprint."""
    return bytes.fromhex(compiled(name)["blueprint_bytecode"].removeprefix("0x"))
