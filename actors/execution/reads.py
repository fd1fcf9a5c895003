"""The `eth_*` methods that read: blocks, transactions, receipts, accounts, logs, fees; each knows `pending`.

An execution client and the rpc-node answer with the same ones; what is pending, their views know.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from flashblocks.actors.execution.time_slicing import StepRunner, Steps, as_single_step
from flashblocks.actors.execution.view import ChainView
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import (
    PENDING,
    BlockId,
    LogFilter,
    parse_address,
    parse_block_id,
    parse_log_filter,
    parse_proof_keys,
    parse_slot,
    parse_slots,
)
from flashblocks.execution.rpc.chain_config import chain_config
from flashblocks.execution.rpc.fee_history import (
    FEE_HISTORY_BLOCKS_MAX,
    fee_history,
    read_percentiles,
    suggested_tip,
)
from flashblocks.execution.rpc.proofs import STORAGE_KEYS_MAX, account_proof
from flashblocks.execution.rpc.serialization import (
    RpcBlock,
    block_json,
    header_json,
    included_transaction_json,
    logs_json,
    receipt_json,
    receipts_json,
    transaction_json,
)
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, LIMIT_EXCEEDED, SERVER_ERROR, RpcError

T = TypeVar("T")

HASHED_BYTES_MAX = 128 * 1024
INLINE_FORMAT_TRANSACTIONS_MAX = 32
LOGS_MAX = 20_000
LOGS_S_MAX = 5.0


class RpcReads:
    """The reading methods over one view. `run` does long work, in slices on the loop or beside it.

    `pool_nonce(sender, nonce)` is the first nonce from `nonce` on that nothing in the pool has, `waiting(tx_hash)` a
    transaction that no block holds yet.
    """

    def __init__(
        self,
        view: ChainView,
        run: StepRunner,
        pool_nonce: Callable[[bytes, int], Awaitable[int]],
        pooled_transaction: Callable[[bytes], Awaitable[Transaction | None]],
    ) -> None:
        self._view, self._run, self._pool_nonce, self._pooled_transaction = view, run, pool_nonce, pooled_transaction
        self._cached_tip = (b"", 0)

    def methods(self) -> dict[str, Method]:
        """Name → coroutine, as `RpcServer` takes them."""
        return {
            "web3_sha3": self.sha3,
            "net_version": self.net_version,
            "net_listening": self.listening,
            "net_peerCount": self.peer_count,
            "eth_chainId": self.chain_id,
            "eth_config": self.config,
            "eth_syncing": self.syncing,
            "eth_accounts": self.accounts,
            "eth_blockNumber": self.block_number,
            "eth_capabilities": self.capabilities,
            "eth_coinbase": self.coinbase,
            "eth_gasPrice": self.gas_price,
            "eth_baseFee": self.base_fee,
            "eth_maxPriorityFeePerGas": self.max_priority_fee,
            "eth_blobBaseFee": self.blob_base_fee,
            "eth_feeHistory": self.fee_history,
            "eth_getBlockByNumber": self.block_by_number,
            "eth_getBlockByHash": self.block_by_hash,
            "eth_getHeaderByNumber": self.header_by_number,
            "eth_getHeaderByHash": self.header_by_hash,
            "eth_getBlockTransactionCountByNumber": self.transaction_count_by_number,
            "eth_getBlockTransactionCountByHash": self.transaction_count_by_hash,
            "eth_getUncleCountByBlockNumber": self.uncle_count_by_number,
            "eth_getUncleCountByBlockHash": self.uncle_count_by_hash,
            "eth_getBlockReceipts": self.block_receipts,
            "eth_getTransactionByHash": self.transaction_by_hash,
            "eth_getRawTransactionByHash": self.raw_transaction_by_hash,
            "eth_getTransactionByBlockNumberAndIndex": self.transaction_by_number_and_index,
            "eth_getTransactionByBlockHashAndIndex": self.transaction_by_hash_and_index,
            "eth_getTransactionReceipt": self.receipt,
            "eth_getBalance": self.balance,
            "eth_getTransactionCount": self.nonce,
            "eth_getCode": self.code,
            "eth_getStorageAt": self.storage,
            "eth_getStorageValues": self.storage_values,
            "eth_getAccountInfo": self.account_info,
            "eth_getProof": self.proof,
            "eth_getLogs": self.logs,
        }

    # The chain

    async def sha3(self, value: str) -> str:
        """Keccak-256 of the bytes."""
        raw = to_bytes(value)
        if len(raw) > HASHED_BYTES_MAX:
            raise RpcError(INVALID_PARAMS, f"data too large: at most {HASHED_BYTES_MAX} bytes")
        return data(keccak256(raw))

    async def net_version(self) -> str:
        """The chain id in decimal."""
        return str(self._view.spec.chain_id)

    async def listening(self) -> bool:
        """Always: this node has no peers to listen for, but serves."""
        return True

    async def peer_count(self) -> str:
        """None: blocks come from execution clients by RPC."""
        return "0x0"

    async def chain_id(self) -> str:
        """EIP-695."""
        return quantity(self._view.spec.chain_id)

    async def config(self) -> dict[str, Any]:
        """EIP-7910: the rules at the head, and those that are planned."""
        chain = self._view.chain
        genesis = chain.by_number(chain.genesis_number)
        assert genesis is not None, "every chain keeps its first block"
        return chain_config(chain.spec, genesis.header, chain.head.header.timestamp)

    async def syncing(self) -> bool:
        """False: what is answered is followed; `/readyz` tells how closely."""
        return False

    async def accounts(self) -> list[str]:
        """None: an execution client holds no keys."""
        return []

    async def block_number(self) -> str:
        """The height of `latest`."""
        return quantity((await self._view.latest()).number)

    async def coinbase(self) -> str:
        """Where the fees of the newest block went."""
        return data(self._view.chain.head.header.fee_recipient)

    async def capabilities(self) -> dict[str, Any]:
        """eth_capabilities: from which block on what is here; only states go, where there is no archive."""
        head, kept = await self._view.latest(), self._view.states_kept
        always: dict[str, Any] = {"disabled": False, "oldestBlock": "0x0"}
        states = always
        if kept is not None:
            window = {"type": "window", "retentionBlocks": quantity(kept)}
            states = {**always, "oldestBlock": quantity(max(0, head.number - kept)), "deleteStrategy": window}
        return {
            "head": {"number": quantity(head.number), "hash": data(head.hash)},
            **dict.fromkeys(("tx", "logs", "receipts", "blocks"), always),
            **dict.fromkeys(("state", "stateproofs"), states),
        }

    # Fees

    async def gas_price(self) -> str:
        """The next block's base fee, and the suggested tip on it."""
        return quantity(next_base_fee(self._view.spec, self._view.chain.head.header) + self._tip())

    async def base_fee(self) -> str:
        """eth_baseFee: of the next block."""
        return quantity(next_base_fee(self._view.spec, self._view.chain.head.header))

    async def max_priority_fee(self) -> str:
        """A tip that gets in."""
        return quantity(self._tip())

    async def blob_base_fee(self) -> str:
        """The least there is: OP chains have no blob transactions."""
        return "0x1"

    def _tip(self) -> int:
        """Looked for once per block: there may be thousands of transactions in it."""
        head = self._view.chain.head
        if self._cached_tip[0] != head.hash:
            self._cached_tip = head.hash, suggested_tip(head)
        return self._cached_tip[1]

    async def fee_history(self, count: Any, newest: Any = "latest", percentiles: Any = None) -> dict[str, Any]:
        """eth_feeHistory; where the open block is the last one, it is as full as it is by now."""
        wanted = count if isinstance(count, int) and not isinstance(count, bool) else to_int(count)
        values = read_percentiles(percentiles)
        found = await self._view.find_state_block(parse_block_id(newest))
        if found is None:
            raise RpcError(SERVER_ERROR, f"request beyond head block: requested {newest}, head {self._head_number()}")
        if wanted == 0:
            return {"oldestBlock": "0x0", "gasUsedRatio": None}
        first = max(0, found.number - min(max(wanted, 1), FEE_HISTORY_BLOCKS_MAX) + 1)

        def steps() -> Steps[dict[str, Any]]:
            blocks: list[RpcBlock] = []
            for number in range(first, found.number):
                block = self._view.chain.by_number(number)
                if block is not None:
                    blocks.append(block)
                yield None
            return fee_history(self._view.spec, [*blocks, found], values)

        result: dict[str, Any] = await self._run(steps())
        return result

    def _head_number(self) -> int:
        return self._view.chain.head.number

    # Blocks

    async def block_by_number(self, number: Any, full: bool = False) -> dict[str, Any] | None:
        """eth_getBlockByNumber; the pending block has a hash of zeros."""
        found = await self._view.block(number)
        return None if found is None else await self._format_block(found, lambda: block_json(found, full=full))

    async def block_by_hash(self, block_hash: str, full: bool = False) -> dict[str, Any] | None:
        """eth_getBlockByHash; an open block has none yet."""
        found = self._view.chain.block(to_bytes(block_hash, 32))
        return None if found is None else await self._format_block(found, lambda: block_json(found, full=full))

    async def header_by_number(self, number: Any) -> dict[str, Any] | None:
        """geth's eth_getHeaderByNumber."""
        return _header(await self._view.block(number))

    async def header_by_hash(self, block_hash: str) -> dict[str, Any] | None:
        """geth's eth_getHeaderByHash."""
        return _header(self._view.chain.block(to_bytes(block_hash, 32)))

    async def transaction_count_by_number(self, number: Any) -> str | None:
        """eth_getBlockTransactionCountByNumber."""
        return _count(await self._view.block(number))

    async def transaction_count_by_hash(self, block_hash: str) -> str | None:
        """eth_getBlockTransactionCountByHash."""
        return _count(self._view.chain.block(to_bytes(block_hash, 32)))

    async def uncle_count_by_number(self, number: Any) -> str | None:
        """None ever."""
        return None if await self._view.block(number) is None else "0x0"

    async def uncle_count_by_hash(self, block_hash: str) -> str | None:
        """None ever."""
        return None if self._view.chain.block(to_bytes(block_hash, 32)) is None else "0x0"

    async def block_receipts(self, number: Any) -> list[dict[str, Any]] | None:
        """eth_getBlockReceipts, pending included."""
        found = await self._view.block(number)
        if found is not None and found.transactions:
            self._view.find_transaction_for_caller(found.transactions[-1].hash)
        return None if found is None else await self._format_block(found, lambda: receipts_json(found))

    async def _format_block(self, block: RpcBlock, to_json: Callable[[], T]) -> T:
        """A block with many transactions is written down where its callers take turns, not one after the other here."""
        if block.transaction_count <= INLINE_FORMAT_TRANSACTIONS_MAX:
            return to_json()
        result: T = await self._run(as_single_step(to_json))
        return result

    # Transactions

    async def transaction_by_hash(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionByHash: sealed, then preconfirmed, then sent and waiting."""
        wanted = to_bytes(tx_hash, 32)
        location = self._view.find_transaction_for_caller(wanted)
        if location is not None:
            return included_transaction_json(*location)
        pooled = await self._pooled_transaction(wanted)
        location = self._view.find_transaction_for_caller(wanted)  # it may have come in while the ingress was asked
        if location is not None:
            return included_transaction_json(*location)
        return None if pooled is None else transaction_json(pooled)

    async def raw_transaction_by_hash(self, tx_hash: str) -> str | None:
        """The bytes of a transaction."""
        wanted = to_bytes(tx_hash, 32)
        location = self._view.find_transaction(wanted)
        found = await self._pooled_transaction(wanted) if location is None else location[0].transactions[location[1]]
        return None if found is None else data(found.raw)

    async def transaction_by_number_and_index(self, number: Any, index: str) -> dict[str, Any] | None:
        """eth_getTransactionByBlockNumberAndIndex."""
        return _transaction_at(await self._view.block(number), to_int(index))

    async def transaction_by_hash_and_index(self, block_hash: str, index: str) -> dict[str, Any] | None:
        """eth_getTransactionByBlockHashAndIndex."""
        return _transaction_at(self._view.chain.block(to_bytes(block_hash, 32)), to_int(index))

    async def receipt(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionReceipt: the sealed one first, then the preconfirmed one."""
        location = self._view.find_transaction_for_caller(to_bytes(tx_hash, 32))
        return None if location is None else receipt_json(*location)

    # Accounts

    async def balance(self, account: str, block: Any = None) -> str:
        """eth_getBalance in wei."""
        _, state = await self._view.state(block)
        return quantity(state.balance(parse_address(account)))

    async def nonce(self, account: str, block: Any = None) -> str:
        """eth_getTransactionCount; `pending` counts what is preconfirmed and what waits in the pool."""
        owner = parse_address(account)
        _, state = await self._view.state(block)
        nonce = state.nonce(owner)
        if parse_block_id(block) == PENDING:
            nonce = await self._pool_nonce(owner, nonce)
        return quantity(nonce)

    async def code(self, account: str, block: Any = None) -> str:
        """eth_getCode."""
        _, state = await self._view.state(block)
        return data(state.code(parse_address(account)))

    async def storage(self, account: str, position: str, block: Any = None) -> str:
        """eth_getStorageAt: the 32-byte word."""
        _, state = await self._view.state(block)
        return data(state.storage(parse_address(account), parse_slot(position)).to_bytes(32, "big"))

    async def storage_values(self, wanted: Any, block: Any = None) -> dict[str, list[str]]:
        """eth_getStorageValues: slots of several accounts at once."""
        requested = {
            owner: (parse_address(owner), parse_slots(keys)) for owner, keys in to_object(wanted, "requests").items()
        }
        count = sum(len(positions) for _, positions in requested.values())
        if not count:
            raise RpcError(INVALID_PARAMS, "empty request")
        if count > STORAGE_KEYS_MAX:
            raise RpcError(INVALID_PARAMS, f"too many slots: have {count}, at most {STORAGE_KEYS_MAX}")
        _, state = await self._view.state(block)
        return {
            owner: [data(state.storage(account, position).to_bytes(32, "big")) for position in positions]
            for owner, (account, positions) in requested.items()
        }

    async def account_info(self, account: str, block: Any = None) -> dict[str, str]:
        """eth_getAccountInfo, which Foundry asks for instead of three others."""
        owner = parse_address(account)
        _, state = await self._view.state(block)
        return {
            "balance": quantity(state.balance(owner)),
            "nonce": quantity(state.nonce(owner)),
            "code": data(state.code(owner)),
        }

    async def proof(self, account: str, keys: Any, block: Any = None) -> dict[str, Any]:
        """Account and slots with the nodes that prove them under the block's state root (EIP-1186), pending too."""
        owner, requested = parse_address(account), parse_proof_keys(keys)
        found = await self._view.block(block)  # not as other state: a proof is checked against the root of that block
        if found is None:
            raise RpcError(SERVER_ERROR, "header not found")
        state = await self._view.state_after(found)
        return dict(await self._run(as_single_step(lambda: account_proof(state, owner, requested))))

    # Logs

    async def logs(self, criteria: Any = None) -> list[dict[str, Any]]:
        """eth_getLogs; a range that ends in `pending` has the preconfirmed logs after the sealed ones.

        Pollers go on from the block after their last one: above a named end there is nothing yet.
        """
        wanted = parse_log_filter(criteria)
        if wanted.block_hash is not None:
            found = self._view.chain.block(wanted.block_hash)
            if found is None:
                raise RpcError(SERVER_ERROR, "unknown block")
            return await self._format_block(found, lambda: logs_json(found, wanted))
        first, last = await self._view.find_block(wanted.from_block), await self._view.find_block(wanted.to_block)
        start, end = (
            _height(first, wanted.from_block, self._head_number()),
            _height(last, wanted.to_block, self._head_number()),
        )
        if start > end and wanted.from_block.number is not None and wanted.to_block.number is None:
            return []
        if start > end:
            raise RpcError(INVALID_PARAMS, "invalid block range params")
        if last is None:
            text = f"block range extends beyond current head block: requested {end}, head {self._head_number()}"
            raise RpcError(INVALID_PARAMS, text)
        result: list[dict[str, Any]] = await self._run(self._collect_logs(wanted, start, last))
        return result

    def _collect_logs(self, wanted: LogFilter, start: int, last: RpcBlock) -> Steps[list[dict[str, Any]]]:
        began, collected = time.monotonic(), list[dict[str, Any]]()
        for number in self._view.chain.heights_with_logs(wanted.addresses, start, last.number):
            block = last if number == last.number else self._view.chain.by_number(number)
            if block is None:
                raise RpcError(SERVER_ERROR, "unknown block")
            collected += logs_json(block, wanted)
            if len(collected) > LOGS_MAX:
                text = f"query returned more than {LOGS_MAX} results"
                raise RpcError(LIMIT_EXCEEDED, text + _suggested_range(start, number - 1))
            if time.monotonic() - began > LOGS_S_MAX and number < last.number:
                raise RpcError(LIMIT_EXCEEDED, "query timeout exceeded" + _suggested_range(start, number))
            yield None
        return collected


def _suggested_range(first: int, last: int) -> str:
    """Indexers (Ponder, for one) look for these words, and ask again in ranges of that length."""
    return f"; this block range should work: [{first:#x}, {last:#x}]" if last >= first else ""


def _header(found: RpcBlock | None) -> dict[str, Any] | None:
    return None if found is None else header_json(found.header, found.hash)


def _count(found: RpcBlock | None) -> str | None:
    return None if found is None else quantity(found.transaction_count)


def _transaction_at(found: RpcBlock | None, position: int) -> dict[str, Any] | None:
    return None if found is None or position >= found.transaction_count else included_transaction_json(found, position)


def _height(found: RpcBlock | None, name: BlockId, head: int) -> int:
    """Of a block, or of one that is still to come; raises RpcError for one that is gone."""
    if found is not None:
        return found.number
    if name.number is not None and name.number > head:
        return name.number
    raise RpcError(SERVER_ERROR, "unknown block")
