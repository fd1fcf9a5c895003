"""Recorded blocks of OP Sepolia with their witnesses, for tests and benchmarks.

The repository holds one small block. Set FLASHBLOCKS_VECTORS to a directory of `block-*.json.gz` files to add more.
"""

import os
from pathlib import Path

SMALL_BLOCK = Path(__file__).parents[1] / "execution" / "op_sepolia" / "block-26207960.json.gz"


def recorded_blocks() -> list[Path]:
    """Return the repository's block, followed by the other blocks under FLASHBLOCKS_VECTORS."""
    directory = os.environ.get("FLASHBLOCKS_VECTORS")
    more = sorted(Path(directory).glob("**/block-*.json.gz")) if directory else []
    return [SMALL_BLOCK, *(path for path in more if path.name != SMALL_BLOCK.name)]
