"""Real OP Sepolia blocks reproduce their hashes, both in one piece and in ten sub-blocks."""

from pathlib import Path

import pytest

from flashblocks.execution.replay import replay_file


@pytest.mark.parametrize("sub_blocks", [1, 10])
def test_real_blocks_reproduce_their_hash(block_vectors: list[Path], sub_blocks: int) -> None:
    for path in block_vectors:
        result = replay_file(path, sub_blocks)
        assert result.hash_match, (path.name, result.block_hash.hex())
        assert result.gas > 0
