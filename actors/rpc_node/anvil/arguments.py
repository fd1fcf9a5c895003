"""Arguments of the test methods."""

import re
from typing import Any

from flashblocks.wire.hexadecimal import to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

DECIMAL = re.compile("[0-9]{1,78}")


def parse_quantity(value: Any, name: str) -> int:
    """Parse a quantity, also from a JSON number or a decimal string, which Hardhat and ethers sometimes send."""
    if isinstance(value, str) and DECIMAL.fullmatch(value):
        return int(value)
    if isinstance(value, bool):
        raise RpcError(INVALID_PARAMS, f"{name}: expected a quantity")
    return to_int(value, name)
