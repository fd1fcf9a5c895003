"""The accounts whose state the tests edit, and the WETH calls that read it back."""

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data

ACCOUNT = data(b"\x77" * 20)
OWNER = data(TEST_ACCOUNTS[5].address)
WETH = "0x4200000000000000000000000000000000000006"
BALANCE_OF = {"to": WETH, "data": "0x70a08231" + ACCOUNT[2:].zfill(64)}
ALLOWANCE = {"to": WETH, "data": "0xdd62ed3e" + ACCOUNT[2:].zfill(64) + OWNER[2:].zfill(64)}


def word(value: int) -> str:
    return data(value.to_bytes(32))
