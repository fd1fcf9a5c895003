"""The simulated L1 node: serves the Ethereum RPC methods that op-node and a batcher need, from `flashblocks.l1`."""

import asyncio
import os
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import Group, Host, LogLevel, Name
from flashblocks.actors.component.startup_progress import component_progress
from flashblocks.actors.l1.storage import L1Storage
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.execution.block.genesis_files import read_genesis
from flashblocks.execution.rpc.arguments import parse_proof_keys
from flashblocks.execution.rpc.arguments import parse_slot as read_slot
from flashblocks.execution.rpc.proofs import account_proof
from flashblocks.execution.rpc.serialization import block_json, included_transaction_json, receipt_json, receipts_json
from flashblocks.l1.chain import L1Block, L1Chain, L1TransactionRejected
from flashblocks.l1.headers import BALANCE_WEI, BASE_FEE_WEI, BLOCK_TIME_S, CHAIN_ID, GAS_LIMIT, SEED
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

ADVANCE_INTERVAL_S = 0.1
UNWRITTEN_ENTRIES_MAX = 512  # two for each block; a start repeats that much
CATCH_UP_STEP_BLOCKS = 8_192


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of the simulated L1."""

    name: Name = "l1"
    group: Group = 0
    host: Host = "127.0.0.1"
    data_dir: Annotated[
        str, Meta(description="Directory for the stored L1 transactions and logs; empty stores nothing")
    ] = ""
    log_level: LogLevel = "info"
    genesis_path: Annotated[
        str, Meta(description="Path to the rollup's genesis file, whose timestamp L1's first block gets")
    ]
    port: Annotated[int, Meta(description="Port of the JSON-RPC API")] = 8500
    block_time_s: Annotated[int, Meta(description="Time between L1 blocks, in seconds")] = BLOCK_TIME_S
    seed: Annotated[str, Meta(description="Seed from which the L1 block hashes are derived")] = SEED


class L1:
    """The only node of the simulated L1."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        platform = platform.for_chain_of(settings)
        self.settings = settings
        self._log = log
        self._clock = platform.schedule_time
        genesis = read_genesis(settings.genesis_path, with_state=False)
        self._data_dir = Path(settings.data_dir) if settings.data_dir else None
        genesis_time = to_int(genesis.get("timestamp"), "timestamp")
        definition = genesis_time, settings.block_time_s, settings.seed
        storage = None if self._data_dir is None else L1Storage(self._data_dir, msgspec.json.encode(definition))
        self._storage = storage
        try:
            self.chain = L1Chain(*definition, storage.read_transactions() if storage else None, storage)
        except BaseException:
            self._close_storage()
            raise
        self.server = platform.rpc_server(settings.host, settings.port, self.methods(), name="l1", log=log)

    async def start(self) -> None:
        """Produce the blocks up to the current time and bind the RPC port."""
        step_s = CATCH_UP_STEP_BLOCKS * self.settings.block_time_s
        stored_s = self.chain.head.header.timestamp
        missed_s = int(self._clock()) - stored_s
        with component_progress(self._data_dir, self._log) as progress:
            for done_s in range(step_s, missed_s, step_s):
                self._advance(stored_s + done_s)
                progress("building the missed L1 blocks", done_s, missed_s)
                await asyncio.sleep(0)
        self._advance(self._clock())
        await self.server.start()
        self._log.info("l1 listening", url=self.server.url, block=self.chain.head.number)

    async def run(self) -> None:
        """Produce each block when it is due, until cancelled."""
        while True:
            await asyncio.sleep(ADVANCE_INTERVAL_S)
            self._advance(self._clock())

    async def close(self) -> None:
        """Close the RPC server and the files."""
        await self.server.close()
        self._close_storage()

    def _close_storage(self) -> None:
        if self._storage is not None:
            self._storage.close()

    def _advance(self, now: float) -> None:
        blocks = self.chain.advance(now)
        if self._storage is None:
            return
        for block in blocks:
            self._storage.append_transactions(block)
        self._storage.check()
        if len(self._storage.unwritten) >= UNWRITTEN_ENTRIES_MAX:
            self._storage.flush(has_all_transactions=not self.chain.stored)

    def status(self) -> dict[str, Any]:
        """Return the status shown by `flashblocks status`."""
        return {
            "component": "l1",
            "name": self.settings.name,
            "group": self.settings.group,
            "pid": os.getpid(),
            "number": self.chain.head.number,
        }

    def methods(self) -> dict[str, Method]:
        """Return the handlers by method name, for `RpcServer`."""

        def constant(value: Any) -> Method:
            async def handler(*_: Any) -> Any:
                return value

            return handler

        return {
            "eth_chainId": constant(quantity(CHAIN_ID)),
            "net_version": constant(str(CHAIN_ID)),
            "web3_clientVersion": constant("flashblocks/l1"),
            "eth_syncing": constant(False),
            "eth_gasPrice": constant(quantity(2 * BASE_FEE_WEI)),
            "eth_maxPriorityFeePerGas": constant(quantity(BASE_FEE_WEI)),
            "eth_blobBaseFee": constant("0x1"),
            "eth_getBalance": constant(quantity(BALANCE_WEI)),
            "eth_call": constant("0x"),
            "eth_estimateGas": constant(quantity(GAS_LIMIT // 10)),
            "eth_blockNumber": self._block_number,
            "eth_getBlockByNumber": self._block_by_number,
            "eth_getBlockByHash": self._block_by_hash,
            "eth_getBlockReceipts": self._block_receipts,
            "eth_getTransactionReceipt": self._receipt,
            "eth_getTransactionByHash": self._transaction,
            "eth_getTransactionCount": self._transaction_count,
            "eth_getCode": self._code,
            "eth_getStorageAt": self._storage_at,
            "eth_getProof": self._proof,
            "eth_sendRawTransaction": self._send,
            "flashblocks_status": self._status,
        }

    def _find_block(self, identifier: Any) -> L1Block | None:
        """Find a block by tag, number, hash or EIP-1898 object."""
        chain = self.chain
        if isinstance(identifier, dict):
            identifier = identifier.get("blockHash", identifier.get("blockNumber"))
        if isinstance(identifier, str) and not identifier.startswith("0x"):
            return chain.by_tag(identifier)
        if isinstance(identifier, str) and len(identifier) == 66:
            return chain.by_hash(to_bytes(identifier, 32, "block hash"))
        number = to_int(identifier, "block number")
        return chain.block(number) if number <= chain.head.number else None

    async def _block_number(self) -> str:
        return quantity(self.chain.head.number)

    async def _block_by_number(self, identifier: Any, full: bool = False) -> Any:
        block = self._find_block(identifier)
        return None if block is None else block_json(block, full=bool(full))

    async def _block_by_hash(self, identifier: Any, full: bool = False) -> Any:
        return await self._block_by_number(identifier, full)

    async def _block_receipts(self, identifier: Any) -> Any:
        block = self._find_block(identifier)
        return None if block is None else receipts_json(block)

    async def _receipt(self, identifier: Any) -> Any:
        found = self.chain.locate_transaction(to_bytes(identifier, 32, "transaction hash"))
        return None if found is None else receipt_json(*found)

    async def _transaction(self, identifier: Any) -> Any:
        found = self.chain.locate_transaction(to_bytes(identifier, 32, "transaction hash"))
        return None if found is None else included_transaction_json(*found)

    async def _transaction_count(self, address: Any, tag: Any = "latest") -> str:
        return quantity(self.chain.nonce(to_bytes(address, 20, "address"), pending=tag == "pending"))

    async def _code(self, address: Any, tag: Any = "latest") -> str:
        account = self.chain.state.account(to_bytes(address, 20, "address"))
        return "0x" if account is None else data(account.code.raw)

    async def _storage_at(self, address: Any, slot: Any, tag: Any = "latest") -> str:
        account = self.chain.state.account(to_bytes(address, 20, "address"))
        position = read_slot(slot)
        value = 0 if account is None else self.chain.state.read_slot(account, position)
        return data(value.to_bytes(32, "big"))

    async def _proof(self, address: Any, slots: Any, tag: Any = "latest") -> Any:
        return account_proof(self.chain.state, to_bytes(address, 20, "address"), parse_proof_keys(slots))

    async def _send(self, raw: Any) -> str:
        try:
            return data(self.chain.submit(to_bytes(raw, None, "transaction")))
        except L1TransactionRejected as error:
            raise RpcError(SERVER_ERROR, str(error)) from None

    async def _status(self) -> dict[str, Any]:
        return self.status()
