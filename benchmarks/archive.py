"""Measure the cost of archive mode: disk bytes per block, and the time to reconstruct a historical state.

    python benchmarks/archive.py --blocks 3000 --transactions 0

Each block contains the L1 attributes deposit and transfers between the test accounts.
"""

import argparse
import random
import statistics
import tempfile
import time
from pathlib import Path

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.op_node.deposits import L1Info, encode_l1_info
from flashblocks.wire.engine import PayloadAttributes

STATE_SAMPLES = 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--blocks", type=int, default=3_000, help="number of blocks to build (default: %(default)s)")
    parser.add_argument("--transactions", type=int, default=0, help="transfers per block (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        measure(Path(directory), options.blocks, options.transactions)


def measure(directory: Path, blocks: int, transactions: int) -> None:
    persistence = ChainPersistence(ChainStore(directory), archive=True)
    chain = persistence.open(*load_genesis(default_genesis()))
    for number in range(blocks):
        append_block(chain, [sign_transfer(number * transactions + nonce) for nonce in range(transactions)])
        persistence.maintain(chain)
    for what, pattern in (("log", "blocks-*.log"), ("states and index", "state.mdb")):
        size = sum(path.stat().st_size for path in directory.glob(pattern))
        print(f"{what}: {size / blocks:.0f} bytes/block")
    seconds = []
    for number in random.Random(1).sample(range(blocks - 200), STATE_SAMPLES):
        block = chain.by_number(number)
        assert block is not None
        started_at = time.process_time()
        run_to_completion(persistence.historical_states.rebuild_steps(chain, block))
        seconds.append(time.process_time() - started_at)
    print(f"historical state: p50 {statistics.median(seconds):.2f} s, max {max(seconds):.2f} s of CPU time")
    persistence.close()


def append_block(chain: Chain, transactions: list[bytes]) -> None:
    head = chain.head
    assert head.state is not None
    timestamp = head.header.timestamp + 2
    jovian = chain.spec.is_jovian(timestamp)
    info = L1Info(
        number=head.number // 6,
        timestamp=head.header.timestamp,
        base_fee=10**9 + head.number // 6,
        blob_base_fee=1,
        hash=(head.number // 6).to_bytes(32, "big"),
        sequence_number=head.number % 6,
        batcher_hash=bytes(32),
        base_fee_scalar=1_368,
        blob_base_fee_scalar=810_949,
        operator_fee_scalar=0,
        operator_fee_constant=0,
        da_footprint_gas_scalar=400 if jovian else None,
    )
    attributes = PayloadAttributes(
        timestamp=timestamp,
        prev_randao=random.Random(head.number).randbytes(32),
        fee_recipient=bytes.fromhex("4200000000000000000000000000000000000011"),
        parent_beacon_block_root=random.Random(head.number // 6).randbytes(32),
        transactions=(encode_l1_info(info),),
        gas_limit=head.header.gas_limit,
        eip1559_params=(250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
        min_base_fee=0 if jovian else None,
    )
    block = OpenBlock.start(chain.spec, head.header, head.state, attributes)
    decoded = tuple(decode_transaction(raw) for raw in (*attributes.transactions, *transactions))
    for tx in decoded:
        block.append(tx)
    sealed = block.assemble()
    chain.insert(sealed.header, decoded, sealed.receipts, sealed.state)
    chain.set_head(sealed.header.hash)


def sign_transfer(sent: int) -> bytes:
    nonce, wallet = divmod(sent, len(TEST_ACCOUNTS))
    return sign_transaction(
        TEST_ACCOUNTS[wallet].private_key,
        chain_id=901,
        nonce=nonce,
        to=TEST_ACCOUNTS[sent * 7 % len(TEST_ACCOUNTS)].address,
        value=1,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=10**6,
    )


if __name__ == "__main__":
    main()
