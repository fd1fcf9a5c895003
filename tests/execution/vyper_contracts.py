"""The exchange of the tests, compiled from the sources beside this file: token, pair, factory, router."""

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
    """ABI and byte codes of one contract, made once for all processes of the tests."""
    source = (SOURCES / f"{name}.vy").read_text()
    key = hashlib.sha256((source + version("vyper")).encode()).hexdigest()[:16]
    cache_file = SOURCES / "__pycache__" / f"{name}-{key}.json"
    if not cache_file.exists():
        import vyper

        found = vyper.compile_code(source, output_formats=["abi", "bytecode", "blueprint_bytecode"])
        cache_file.parent.mkdir(exist_ok=True)
        temporary = cache_file.with_suffix(f".{os.getpid()}")  # another process may make it as well
        temporary.write_text(json.dumps(found))
        temporary.rename(cache_file)
    read: dict[str, Any] = json.loads(cache_file.read_text())
    return read


def interface(name: str, address: str | None = None) -> Any:
    """web3's view of a contract: encodes calls, decodes events. Needs no connection."""
    return Web3().eth.contract(address=address, abi=compiled(name)["abi"], bytecode=compiled(name)["bytecode"])


def deployment(name: str, *arguments: Any) -> bytes:
    """Initcode with its arguments."""
    return bytes.fromhex(interface(name).constructor(*arguments).data_in_transaction[2:])


def blueprint(name: str) -> bytes:
    """Initcode that deploys the contract as an ERC-5202 blueprint."""
    return bytes.fromhex(compiled(name)["blueprint_bytecode"].removeprefix("0x"))
