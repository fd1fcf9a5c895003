"""Measure a follower's execution client: flashblock validation, block import and storage, checkpoints, and reopening.

    python benchmarks/execution_client.py --accounts 100000 --transactions 40

The load is transfers from ten wallets to accounts spread over a state of the given size. Senders are recovered in
advance, because the client does that on another thread. The ratio compares importing an already followed block with
executing it again. One more block comes first, as a warm-up that is not timed.
"""

import argparse
import gc
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.payloads import block_from_envelope
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, build_flashblock
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, encode_deposit, recover_sender
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body

PAYLOAD_ID = b"\x04" + bytes(7)
FLASHBLOCKS_PER_BLOCK = 10
FIRST_ACCOUNT = 10**6
STRIDE = 7_919


class Wallets:
    """Signs transfers from the ten test accounts in turn, to accounts spread over the state."""

    def __init__(self, accounts: int) -> None:
        self.accounts = accounts
        self.sent = 0

    def transfer(self) -> bytes:
        nonce, wallet = divmod(self.sent, len(TEST_ACCOUNTS))
        target = FIRST_ACCOUNT + self.sent * STRIDE % self.accounts
        self.sent += 1
        return sign_transaction(
            TEST_ACCOUNTS[wallet].private_key,
            chain_id=901,
            nonce=nonce,
            to=target.to_bytes(20, "big"),
            value=1,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=10**6,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--accounts", type=int, default=100_000, help="number of accounts in the state (default: %(default)s)"
    )
    parser.add_argument("--transactions", type=int, default=40, help="transfers per flashblock (default: %(default)s)")
    parser.add_argument("--blocks", type=int, default=6, help="number of blocks to build (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        measure(Path(directory), options.accounts, options.transactions, options.blocks)


def measure(directory: Path, accounts: int, transactions: int, blocks: int) -> None:
    funded = [account.address for account in TEST_ACCOUNTS]
    funded += [(FIRST_ACCOUNT + number).to_bytes(20, "big") for number in range(accounts)]
    genesis = default_genesis(funded=funded)
    persistence = ChainPersistence(ChainStore(directory), checkpoint_every_blocks=1)
    chain = persistence.open(*load_genesis(genesis))
    executor = FlashblockExecutor(chain)
    wallets = Wallets(accounts)
    validation_s: list[float] = []
    import_s: list[float] = []
    reexecution_s: list[float] = []
    first_size = log_size_bytes(directory)
    gc.collect()
    gc.disable()
    for _ in range(1 + blocks):
        flashblocks = build(
            chain, [[wallets.transfer() for _ in range(transactions)] for _ in range(FLASHBLOCKS_PER_BLOCK)]
        )
        validation_s += [time_validation(executor, flashblock) for flashblock in flashblocks][1:]
        block = block_from_envelope(chain.spec, assemble(flashblocks))
        reexecution_s.append(time_reexecution(chain, block))
        started_at = time.process_time()
        assert executor.import_block(block).status == "VALID"
        import_s.append(time.process_time() - started_at)
        chain.set_head(block.hash)
        executor.prune_below(chain.head.number + 1)
    del validation_s[:FLASHBLOCKS_PER_BLOCK], import_s[0], reexecution_s[0]
    report("validate a flashblock", validation_s)
    report("import and store a followed block", import_s)
    report("re-execute that block", reexecution_s)
    print(
        "ratio: importing a followed block is "
        f"{statistics.median(reexecution_s) / statistics.median(import_s):.0f}× cheaper"
    )
    print(f"log: {(log_size_bytes(directory) - first_size) / wallets.sent:.0f} bytes/transaction")
    report_disk(persistence, chain, genesis)


def build(chain: Chain, pieces: Sequence[Sequence[bytes]]) -> list[Flashblock]:
    head = chain.head
    assert head.state is not None
    attributes = attributes_after(head.header)
    working = OpenBlock.start(chain.spec, head.header, head.state, attributes)
    flashblocks = []
    for index, piece in enumerate([attributes.transactions, *pieces]):
        before = working.transaction_count
        for raw in piece:
            working.append(raw)
        balances = working.new_account_balances()
        flashblock = build_flashblock(PAYLOAD_ID, index, working.assemble(), balances, before)
        flashblocks.append(decode_body(encode_body(flashblock)))
    return flashblocks


def with_senders(raws: Sequence[bytes]) -> tuple[Transaction, ...]:
    decoded = tuple(decode_transaction(raw) for raw in raws)
    for tx in decoded:
        recover_sender(tx)
    return decoded


def time_validation(executor: FlashblockExecutor, flashblock: Flashblock) -> float:
    decoded = with_senders(flashblock.diff.transactions)
    started_at = time.process_time()
    assert executor.apply(flashblock, decoded=decoded).status == "VALID"
    return time.process_time() - started_at


def time_reexecution(chain: Chain, block: Block) -> float:
    assert chain.head.state is not None
    decoded = with_senders(block.transactions)
    started_at = time.process_time()
    execute_block(chain.spec, chain.head.header, chain.head.state, block, decoded=decoded)
    return time.process_time() - started_at


def report_disk(persistence: ChainPersistence, chain: Chain, genesis: dict[str, Any]) -> None:
    directory = persistence.store.directory
    started_at = time.process_time()
    assert persistence.maintain(chain)
    report("write a checkpoint of all blocks", [time.process_time() - started_at])
    persistence.close()
    parts = load_genesis(genesis)
    started_at = time.process_time()
    reopened = ChainPersistence(ChainStore(directory))
    reopened.open(*parts)
    report("reopen from the checkpoint", [time.process_time() - started_at])
    reopened.close()


def attributes_after(parent: Header) -> PayloadAttributes:
    deposit = encode_deposit(
        source_hash=parent.hash,
        sender=bytes(20),
        to=bytes(20),
        mint=0,
        value=0,
        gas_limit=100_000,
        data=b"",
    )
    return PayloadAttributes(
        timestamp=parent.timestamp + 2,
        prev_randao=bytes(32),
        fee_recipient=bytes(20),
        parent_beacon_block_root=bytes(32),
        transactions=(deposit,),
        gas_limit=parent.gas_limit,
        eip1559_params=(250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
    )


def log_size_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("blocks-*.log"))


def report(what: str, seconds: Sequence[float]) -> None:
    times = f"p50 {statistics.median(seconds) * 1e3:.2f} ms, max {max(seconds) * 1e3:.2f} ms"
    print(f"{what}: {times} of CPU time, {len(seconds)} samples")


if __name__ == "__main__":
    main()
