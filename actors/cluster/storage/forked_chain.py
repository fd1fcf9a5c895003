"""Files of a forked chain in the data directory: genesis, upstream endpoints and generated accounts."""

from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.generated_accounts import write_generated_accounts
from flashblocks.actors.cluster.plan import GENESIS_FILE
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch
from flashblocks.actors.component.chain_files import FORK_FILE
from flashblocks.actors.fork.bootstrap import PreparedFork
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.execution.accounts import FundedAccount
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.wire.durable import make_directory, write_file


def read_existing_genesis(data_dir: Path | None) -> dict[str, Any] | None:
    """Return the genesis stored in *data_dir*, or None if there is none."""
    path = None if data_dir is None else data_dir / GENESIS_FILE
    return None if path is None or not path.exists() else orjson.loads(path.read_bytes())


def install_fork(data_dir: Path, forked: PreparedFork, generated: tuple[FundedAccount, ...]) -> None:
    """Write a forked chain into an empty *data_dir*. Any *generated* accounts replace anvil's defaults."""
    make_directory(data_dir)
    (data_dir / RECORD_FILE).touch()
    write_file(data_dir / FORK_FILE, msgspec.json.encode(forked.file), private=True)
    write_generated_accounts(data_dir, generated)
    write_file(data_dir / GENESIS_FILE, orjson.dumps(forked.genesis))


def set_fork_endpoints(data_dir: Path, urls: tuple[str, ...], calls_per_s: float) -> None:
    """Set the endpoints from which the fork in *data_dir* reads state; with no *urls*, it uses only its cache.

    Raises:
        ChainMismatch: If the chain in *data_dir* is not a fork.
    """
    path = data_dir / FORK_FILE
    try:
        file = msgspec.json.decode(path.read_bytes(), type=ForkFile)
    except FileNotFoundError:
        raise ChainMismatch(
            f"the chain in {data_dir} is not a fork; start it without --fork or use another --data-dir"
        ) from None
    file = msgspec.structs.replace(file, urls=urls, calls_per_s=calls_per_s)
    write_file(path, msgspec.json.encode(file), private=True)
