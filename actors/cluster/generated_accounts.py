"""The funded accounts of a chain on which anvil's well-known keys would be unsafe or unusable: ``accounts.json``."""

from collections.abc import Sequence
from pathlib import Path
from secrets import token_bytes

import orjson

from flashblocks.actors.cluster.container import is_in_container
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.wire.durable import write_file
from flashblocks.wire.forwarded_for import is_loopback

ACCOUNTS_FILE = "accounts.json"
KEY_BYTES = 32


def needs_secret_keys(host: str, *, is_multi_host: bool, is_for_tests: bool) -> bool:
    """Return whether a new chain must not fund anvil's accounts, because other machines can send to it.

    Args:
        is_for_tests: Whether it has `--dev` or `--insecure-dev-access`. Test tools expect anvil's accounts there, and
            in the container, which has to listen beyond loopback for its ports to be published.
    """
    return not is_for_tests and (is_multi_host or not (is_loopback(host) or is_in_container()))


def generate_accounts() -> tuple[FundedAccount, ...]:
    """Generate as many accounts as anvil has, with new random keys."""
    from flashblocks.execution.primitives.signing import address_of  # most commands do not need the curve

    keys = [token_bytes(KEY_BYTES) for _ in TEST_ACCOUNTS]
    return tuple(FundedAccount(address_of(key), key) for key in keys)


def write_generated_accounts(data_dir: Path, accounts: Sequence[FundedAccount]) -> None:
    """Store *accounts*, if there are any. Call this before writing the genesis that funds them."""
    if accounts:
        entries = [{"address": one.address.hex(), "private_key": one.private_key.hex()} for one in accounts]
        write_file(data_dir / ACCOUNTS_FILE, orjson.dumps(entries), private=True)


def read_generated_accounts(data_dir: Path) -> tuple[FundedAccount, ...]:
    """Return the accounts that were generated for the chain in *data_dir*, if any."""
    try:
        return decode_generated_accounts((data_dir / ACCOUNTS_FILE).read_bytes())
    except FileNotFoundError:
        return ()


def decode_generated_accounts(content: bytes | None) -> tuple[FundedAccount, ...]:
    """Parse ``accounts.json``. *content* is None if the chain has no such file."""
    entries = [] if content is None else orjson.loads(content)
    return tuple(FundedAccount(bytes.fromhex(one["address"]), bytes.fromhex(one["private_key"])) for one in entries)
