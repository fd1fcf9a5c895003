"""The load generator's exchange for web3.py. After changing a contract, compile them again with `make contracts`."""

import json
import subprocess
import sys
from itertools import batched
from pathlib import Path
from typing import Any

from uv import find_uv_bin
from web3 import Web3

from flashblocks.chaos.clients import exchange
from flashblocks.chaos.clients.exchange import compiled

SOURCES = Path(exchange.__file__).with_name("contracts")
# It runs in an environment of its own, because installing its dependency `immutables` needs a C compiler.
VYPER = "vyper==0.4.3"
FORMATS = ("abi", "bytecode", "blueprint_bytecode")


def compile_all() -> str:
    """Return the contents of compiled.json."""
    paths = sorted(SOURCES.glob("*.vy"))
    vyper = [find_uv_bin(), "tool", "run", "--quiet", "--system-certs", "--python", sys.executable, VYPER]
    outputs = subprocess.check_output([*vyper, "-f", ",".join(FORMATS), *paths], text=True).splitlines()
    lines = []
    for path, (abi, bytecode, blueprint_bytecode) in zip(
        paths, batched(outputs, len(FORMATS), strict=True), strict=True
    ):
        contract = {"abi": json.loads(abi), "bytecode": bytecode}
        if path.stem == "pair":
            contract["blueprint_bytecode"] = blueprint_bytecode
        lines.append(f' "{path.stem}": {json.dumps(contract)}')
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
