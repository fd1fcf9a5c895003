"""The load generator's exchange for web3.py. After changing a contract, run this module to compile them again."""

import json
from pathlib import Path
from typing import Any

from web3 import Web3

from flashblocks.chaos.clients import exchange
from flashblocks.chaos.clients.exchange import compiled

SOURCES = Path(exchange.__file__).with_name("contracts")


def compile_all() -> str:
    """Return the contents of compiled.json."""
    import vyper

    lines = []
    for path in sorted(SOURCES.glob("*.vy")):
        formats = ["abi", "bytecode", *(["blueprint_bytecode"] if path.stem == "pair" else [])]
        lines.append(f' "{path.stem}": {json.dumps(vyper.compile_code(path.read_text(), output_formats=formats))}')
    return "{\n" + ",\n".join(lines) + "\n}\n"


def interface(name: str, address: str | None = None) -> Any:
    """Return a web3 contract object for encoding calls and decoding events. It needs no connection."""
    return Web3().eth.contract(address=address, abi=compiled(name)["abi"], bytecode=compiled(name)["bytecode"])


def deployment(name: str, *arguments: Any) -> bytes:
    """Return a contract's initcode with its constructor arguments."""
    return bytes.fromhex(interface(name).constructor(*arguments).data_in_transaction[2:])


def blueprint(name: str) -> bytes:
    """Return initcode that deploys the contract as an ERC-5202 blueprint."""
    return bytes.fromhex(compiled(name)["blueprint_bytecode"].removeprefix("0x"))


if __name__ == "__main__":
    (SOURCES / "compiled.json").write_text(compile_all())
