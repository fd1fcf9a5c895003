"""`anvil_dumpState`: all accounts, in the format that anvil and `flashblocks up --alloc` load.

The state trie has only the hashes of addresses and slots. They are collected from the genesis file and by executing the
blocks again, each block once per run of the node.
"""

import asyncio
import gzip
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import orjson

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.dev.miner import RpcMiner
from flashblocks.execution.block.genesis_files import read_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.state_edits import read_state_edit
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.primitives.post_exec import block_refunds
from flashblocks.execution.state.fork_import import decode_import_deposit, is_import_deposit
from flashblocks.execution.state.fork_markers import FORK_ADDRESS
from flashblocks.execution.state.journal import EDITOR_ADDRESS
from flashblocks.execution.state.world import ABSENT_ACCOUNT, WorldState
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

BATCH_BLOCKS = 128
GZIP_LEVEL = 3


class RpcStateDump:
    """The dump method. A call that times out on a long chain can be repeated, and continues where it stopped."""

    def __init__(self, view: ChainView, executor: CallExecutor, miner: RpcMiner, genesis_path: str) -> None:
        self._miner = miner
        self._view = view
        self._executor = executor
        self._genesis_path = genesis_path
        self._lock = asyncio.Lock()
        self._slots: defaultdict[bytes, set[int]] = defaultdict(set)  # by address; reverted blocks leave unused ones
        self._last_read: bytes | None = None  # the hash of the newest block whose keys are in `_slots`

    def operator_methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {"anvil_dumpState": self.dump}

    async def dump(self, with_history: object = False) -> str:
        """Seal what was sent, and return the state as gzip-compressed JSON. A fork has only what it imported."""
        if with_history:
            raise RpcError(SERVER_ERROR, "a dump has no historical states; omit the parameter")
        await self._miner.seal_accepted()
        async with self._lock:
            block = await self._newest_read_block()
            last = self._view.chain.head.number
            state = await self._view.state_after(block)
            while block.number < last:
                numbers = range(block.number + 1, min(block.number + BATCH_BLOCKS, last) + 1)
                block, state = await self._executor.run(partial(self._read_blocks, block, state, numbers))
                self._last_read = block.hash
            return await self._executor.run(partial(self._encode, state))

    async def _newest_read_block(self) -> ChainBlock:
        """Return the newest canonical block whose keys are known."""
        chain = self._view.chain
        if self._last_read is None:
            await self._executor.run(self._read_genesis)
        block = None if self._last_read is None else chain.block(self._last_read)
        while block is not None and not chain.is_canonical(block):
            block = chain.block(block.header.parent_hash)
        block = block or chain.by_number(chain.genesis_number)
        assert block is not None, "a development chain keeps every block"
        return block

    def _read_genesis(self) -> None:
        for address, account in read_genesis(self._genesis_path)["alloc"].items():
            self._slots[int(address, 16).to_bytes(20)].update(int(slot, 16) for slot in account.get("storage") or ())

    def _read_blocks(
        self, parent: ChainBlock, state: WorldState, numbers: Sequence[int]
    ) -> tuple[ChainBlock, WorldState]:
        view = self._view
        for number in numbers:
            block = view.chain.by_number(number)
            if block is None or block.header.parent_hash != parent.hash:
                raise RpcError(SERVER_ERROR, "the chain was rewound during this call")
            hashes = view.block_hashes(block.header)
            working = OpenBlock.from_header(view.spec, parent.header, block.header, state, block_hashes=hashes)
            working.expect_refunds(block_refunds([tx.raw for tx in block.transactions]))
            journals = {working.state}  # an import or an edit starts a new one
            for tx in block.transactions:
                working.append(tx)
                journals.add(working.state)
                if state.is_forked and is_import_deposit(tx):
                    fetched = decode_import_deposit(tx)
                    for address in (*fetched.accounts, *fetched.slots):
                        self._slots[address].update(map(int.from_bytes, fetched.slots.get(address, ())))
                elif tx.is_deposit and (edit := read_state_edit(tx)) is not None:
                    self._slots[edit.address].update(map(int.from_bytes, edit.slots))
                    self._slots[EDITOR_ADDRESS].add(int.from_bytes(tx.source_hash))
            for journal in journals:
                for address in (*journal.accounts, *journal.storage):
                    self._slots[address].update(journal.storage.get(address, ()))
            parent = block
            state = working.state.world_state()
        return parent, state

    def _encode(self, state: WorldState) -> str:
        stored = state.stored_accounts()  # a walk reads each node once, unlike a lookup for each key
        accounts = {}
        for address, slots in sorted(self._slots.items()):
            account = stored.get(hashed_address(address))
            if account is not None and account != ABSENT_ACCOUNT and address != FORK_ADDRESS:
                values = state.stored_slots(account) if slots else {}
                accounts[data(address)] = {
                    "nonce": account.nonce,
                    "balance": quantity(account.balance),
                    "code": data(account.code.raw),
                    "storage": {
                        data(slot.to_bytes(32)): data(value.to_bytes(32))
                        for slot in sorted(slots)
                        if (value := values.get(hashed_slot(slot))) is not None
                    },
                }
        dump = orjson.dumps({"block": None, "best_block_number": None, "accounts": accounts})
        return data(gzip.compress(dump, GZIP_LEVEL))
