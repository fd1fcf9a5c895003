"""The read-only `eth_*` methods for blocks, transactions, receipts, accounts, logs and fees.

Execution clients and the rpc-node share these handlers. Their chain views decide what `pending` means.
"""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from flashblocks.actors.execution.rpc.formatting import (
    collect_in_steps,
    format_block,
    format_receipt,
    is_small,
)
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.execution.time_slicing import StepRunner, Steps, as_single_step
from flashblocks.actors.links.jsonrpc.limits import ANSWER_SIZE_BYTES_DEFAULT
from flashblocks.actors.links.jsonrpc.response_budget import Allowance, claim_room
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.chain.flashblock_executor import run_to_completion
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
    TIP_WEI_DEFAULT,
    TIP_WEI_MAX,
    FeeHistory,
    read_percentiles,
    suggested_tip,
)
from flashblocks.execution.rpc.proofs import STORAGE_KEYS_MAX, account_proof
from flashblocks.execution.rpc.serialization import (
    RpcBlock,
    block_json,
    block_json_bytes,
    each_receipt_json,
    header_json,
    included_transaction_json,
    logs_json,
    logs_json_by_transaction,
    logs_json_bytes_min,
    matching_log_totals,
    receipts_json_bytes,
    transaction_json,
)
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, LIMIT_EXCEEDED, RESPONSE_TOO_LARGE, SERVER_ERROR, RpcError
from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX

HASHED_BYTES_MAX = 128 * 1024
FEE_JSON_BYTES = 14  # about, of one value
INLINE_PROOF_KEYS_MAX = 4  # queueing would take longer than such a proof
LOGS_MAX = 20_000  # in a range of several blocks
LOGS_S_MAX = 5.0


class RpcReads:
    """The read-only RPC handlers on one chain view.

    Args:
        run: Runs long work, in slices on the event loop or in a worker thread.
        pool_nonce: Given a sender and a nonce, returns the first nonce from there on that the pool does not have.
        pooled_transaction: Returns a transaction that no block contains yet, by hash.
        clock: A monotonic clock in seconds, which limits the duration of a log query.
        run_formatting: Replaces `run` for formatting one block.
        logs_bytes_max: Limits the JSON of the logs in a range of several blocks.
        overload_tip: Returns a tip that outbids the backlog, or 0 if the chain is not overloaded.
        inlines_proofs: Whether small proofs skip `run`. That halves their time, but many of them delay flashblocks.
    """

    def __init__(
        self,
        view: ChainView,
        run: StepRunner,
        pool_nonce: Callable[[bytes, int], Awaitable[int]],
        pooled_transaction: Callable[[bytes], Awaitable[Transaction | None]],
        clock: Callable[[], float] = time.monotonic,
        run_formatting: StepRunner | None = None,
        logs_bytes_max: int = ANSWER_SIZE_BYTES_DEFAULT,
        overload_tip: Callable[[], Awaitable[int]] | None = None,
        *,
        inlines_proofs: bool = False,
    ) -> None:
        self._inlines_proofs = inlines_proofs
        self._logs_bytes_max = logs_bytes_max
        self._clock = clock
        self._view = view
        self._run = run
        self._run_formatting = run_formatting or run
        self._pool_nonce = pool_nonce
        self._pooled_transaction = pooled_transaction
        self._overload_tip = overload_tip
        self._cached_tip = (b"", 0)
        self.fees = FeeHistory(view.spec, view.chain.block)

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "web3_sha3": self.sha3,
            "net_version": self.net_version,
            "net_listening": self.listening,
            "net_peerCount": self.peer_count,
            "eth_chainId": self.chain_id,
            "eth_config": self.config,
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
            "eth_getRawTransactionByBlockNumberAndIndex": self.raw_transaction_by_number_and_index,
            "eth_getRawTransactionByBlockHashAndIndex": self.raw_transaction_by_hash_and_index,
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

    # Chain information

    async def sha3(self, value: str) -> str:
        """web3_sha3: return the Keccak-256 hash of the bytes."""
        raw = to_bytes(value)
        if len(raw) > HASHED_BYTES_MAX:
            raise RpcError(INVALID_PARAMS, f"data too large: at most {HASHED_BYTES_MAX} bytes")
        return data(keccak256(raw))

    async def net_version(self) -> str:
        """net_version: return the chain id in decimal."""
        return str(self._view.spec.chain_id)

    async def listening(self) -> bool:
        """net_listening: always true. The node has no peer-to-peer network, but it is serving."""
        return True

    async def peer_count(self) -> str:
        """net_peerCount: always zero, because blocks come from execution clients over RPC."""
        return "0x0"

    async def chain_id(self) -> str:
        """eth_chainId (EIP-695)."""
        return quantity(self._view.spec.chain_id)

    async def config(self) -> dict[str, Any]:
        """eth_config (EIP-7910): return the fork rules at the head and the scheduled ones."""
        chain = self._view.chain
        genesis = chain.by_number(chain.genesis_number)
        assert genesis is not None, "every chain keeps its first block"
        return chain_config(chain.spec, genesis.header, chain.head.header.timestamp)

    async def accounts(self) -> list[str]:
        """eth_accounts: always empty, because an execution client holds no keys."""
        return []

    async def block_number(self) -> str:
        """eth_blockNumber: return the number of the `latest` block."""
        return quantity((await self._view.latest()).number)

    async def coinbase(self) -> str:
        """eth_coinbase: return the fee recipient of the head block."""
        return data(self._view.chain.head.header.fee_recipient)

    async def capabilities(self) -> dict[str, Any]:
        """eth_capabilities: return the oldest block for each kind of data."""
        head, kept = await self._view.latest(), self._view.states_kept
        chain = self._view.chain
        oldest = chain.earliest_number
        if oldest == chain.genesis_number and (state := chain.head.state) is not None and state.is_forked:
            oldest = 0  # the live chain has the older blocks
        blocks: dict[str, Any] = {"disabled": False, "oldestBlock": quantity(oldest)}
        if (oldest_state := chain.oldest_state_number()) > chain.genesis_number:
            oldest = oldest_state  # after a state sync or a rewind, it is above the oldest block
        states = {**blocks, "oldestBlock": quantity(oldest)}
        if kept is not None:
            window = {"type": "window", "retentionBlocks": quantity(kept)}
            states = {**blocks, "oldestBlock": quantity(max(oldest, head.number - kept)), "deleteStrategy": window}
        return {
            "head": {"number": quantity(head.number), "hash": data(head.hash)},
            **dict.fromkeys(("tx", "logs", "receipts", "blocks"), blocks),
            **dict.fromkeys(("state", "stateproofs"), states),
        }

    # Fees

    async def gas_price(self) -> str:
        """eth_gasPrice: return the next block's base fee plus the suggested tip."""
        tip = await self._suggested_tip()
        return quantity(next_base_fee(self._view.spec, self._view.chain.head.header) + tip)

    async def base_fee(self) -> str:
        """eth_baseFee: return the next block's base fee."""
        return quantity(next_base_fee(self._view.spec, self._view.chain.head.header))

    async def max_priority_fee(self) -> str:
        """eth_maxPriorityFeePerGas: return a tip that is likely to be included."""
        return quantity(await self._suggested_tip())

    async def blob_base_fee(self) -> str:
        """eth_blobBaseFee: always the minimum, because OP chains have no blob transactions."""
        return "0x1"

    async def _suggested_tip(self) -> int:
        """Return the suggested tip. That of a block is cached, because a block may have thousands of transactions."""
        if self._overload_tip is not None and (tip := await self._overload_tip()):
            return min(max(tip, TIP_WEI_DEFAULT), TIP_WEI_MAX)
        head = self._view.chain.head
        if self._cached_tip[0] != head.hash:
            self._cached_tip = head.hash, suggested_tip(head)
        return self._cached_tip[1]

    async def fee_history(self, count: Any, newest: Any = "latest", percentiles: Any = None) -> dict[str, Any]:
        """eth_feeHistory. If the last block is the open one, its gas usage so far is reported."""
        wanted = count if isinstance(count, int) and not isinstance(count, bool) else to_int(count)
        values = tuple(read_percentiles(percentiles))
        name = parse_block_id(newest)
        self._view.check_not_before_genesis(name)
        found = await self._view.find_state_block(name)
        if found is None:
            raise RpcError(SERVER_ERROR, f"request beyond head block: requested {newest}, head {self._head_number()}")
        if wanted == 0:
            return {"oldestBlock": "0x0", "gasUsedRatio": None}
        first = max(self._view.chain.earliest_number, found.number - min(max(wanted, 1), FEE_HISTORY_BLOCKS_MAX) + 1)
        length = max(1, found.number - first + 1)
        steps = self.fees.steps(self._reference(found), length, values)
        claim_room(size_bytes := length * (len(values) + 4) * FEE_JSON_BYTES)
        if is_small(found, size_bytes):
            try:
                next(steps)  # the only step, if no earlier block needs loading
            except StopIteration as finished:
                return dict(finished.value)
        del found
        return dict(await self._run(steps))

    def _reference(self, block: RpcBlock) -> Callable[[], RpcBlock]:
        """Return a function that returns the block. A read that waits in a queue must not keep one from the disk."""
        if not self._view.is_from_disk(block):
            return lambda: block
        block_hash = block.hash

        def load() -> RpcBlock:
            if (found := self._view.chain.block(block_hash)) is None:
                raise RpcError(SERVER_ERROR, "unknown block")
            return found

        return load

    def _head_number(self) -> int:
        return self._view.chain.head.number

    # Blocks

    async def block_by_number(self, number: Any, full: bool = False) -> dict[str, Any] | None:
        """eth_getBlockByNumber; the pending block has a hash of zeros."""
        return await self._format_block(await self._view.block(number), full=full)

    async def block_by_hash(self, block_hash: str, full: bool = False) -> dict[str, Any] | None:
        """eth_getBlockByHash. The open block has no hash yet and is not found."""
        return await self._format_block(self._view.chain.block(to_bytes(block_hash, 32)), full=full)

    async def _format_block(self, block: RpcBlock | None, *, full: bool) -> dict[str, Any] | None:
        if block is None:
            return None
        steps = as_single_step(partial(block_json, block, full=full))
        return await format_block(self._run_formatting, block, block_json_bytes(block, full=full), steps)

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
        """eth_getUncleCountByBlockNumber: zero for every known block."""
        return None if await self._view.block(number) is None else "0x0"

    async def uncle_count_by_hash(self, block_hash: str) -> str | None:
        """eth_getUncleCountByBlockHash: zero for every known block."""
        return None if self._view.chain.block(to_bytes(block_hash, 32)) is None else "0x0"

    async def block_receipts(self, number: Any) -> list[dict[str, Any]] | None:
        """eth_getBlockReceipts, pending included."""
        found = await self._view.block(number)
        if found is None:
            return None
        if found.number > self._head_number() and found.transactions:
            self._view.find_transaction_for_caller(found.transactions[-1].hash)
        steps = collect_in_steps(each_receipt_json(found))
        return await format_block(self._run_formatting, found, receipts_json_bytes(found), steps)

    # Transactions

    async def transaction_by_hash(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionByHash: search sealed, then preconfirmed, then pooled transactions."""
        wanted = to_bytes(tx_hash, 32)
        location = self._view.find_transaction_for_caller(wanted)
        if location is not None:
            return included_transaction_json(*location)
        pooled = await self._pooled_transaction(wanted)
        # It may have been included while the ingress was queried.
        location = self._view.find_transaction_for_caller(wanted)
        if location is not None:
            return included_transaction_json(*location)
        return None if pooled is None else transaction_json(pooled)

    async def raw_transaction_by_hash(self, tx_hash: str) -> str | None:
        """eth_getRawTransactionByHash: return the encoded transaction."""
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

    async def raw_transaction_by_number_and_index(self, number: Any, index: str) -> str | None:
        """geth's eth_getRawTransactionByBlockNumberAndIndex."""
        return _raw_transaction_at(await self._view.block(number), to_int(index))

    async def raw_transaction_by_hash_and_index(self, block_hash: str, index: str) -> str | None:
        """geth's eth_getRawTransactionByBlockHashAndIndex."""
        return _raw_transaction_at(self._view.chain.block(to_bytes(block_hash, 32)), to_int(index))

    async def receipt(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionReceipt: return the sealed receipt, or else the preconfirmed one."""
        location = self._view.find_transaction_for_caller(to_bytes(tx_hash, 32))
        return None if location is None else format_receipt(*location)

    # Accounts

    async def balance(self, account: str, block: Any = None) -> str:
        """eth_getBalance in wei."""
        _, state = await self._view.state(block)
        return quantity(state.balance(parse_address(account)))

    async def nonce(self, account: str, block: Any = None) -> str:
        """eth_getTransactionCount. `pending` includes preconfirmed and pooled transactions."""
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
        """eth_getStorageValues: return storage slots of several accounts at once."""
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
        """eth_getAccountInfo: return balance, nonce and code. Foundry uses it instead of three separate calls."""
        owner = parse_address(account)
        _, state = await self._view.state(block)
        return {
            "balance": quantity(state.balance(owner)),
            "nonce": quantity(state.nonce(owner)),
            "code": data(state.code(owner)),
        }

    async def proof(self, account: str, keys: Any, block: Any = None) -> dict[str, Any]:
        """eth_getProof (EIP-1186): return the account and slots with their Merkle proofs, also for `pending`."""
        owner = parse_address(account)
        requested = parse_proof_keys(keys)
        # Unlike other state reads, a proof must match the root of exactly this block.
        found = await self._view.block(block)
        if found is None:
            raise RpcError(SERVER_ERROR, "header not found")
        state = await self._view.state_after(found)
        steps = as_single_step(lambda: account_proof(state, owner, requested))
        is_inline = self._inlines_proofs and len(requested) <= INLINE_PROOF_KEYS_MAX
        return run_to_completion(steps) if is_inline else dict(await self._run(steps))

    # Logs

    async def logs(self, criteria: Any = None) -> list[dict[str, Any]]:
        """eth_getLogs. A range that ends at `pending` returns the preconfirmed logs after the sealed ones.

        A numeric start above a tag such as `latest` gives an empty list, because pollers continue from the block after
        their last one. A range of one block cannot be divided, so its logs are not limited.
        """
        wanted = parse_log_filter(criteria)
        if wanted.block_hash is not None:
            found = self._view.chain.block(wanted.block_hash)
            if found is None:
                raise RpcError(SERVER_ERROR, "unknown block")
            if is_small(found, size_bytes := receipts_json_bytes(found)):
                claim_room(size_bytes)
                return logs_json(found, wanted)
            steps = _block_logs(self._reference(found), wanted, Allowance(BLOCK_JSON_BYTES_MAX))
            del found
            return list(await self._run_formatting(steps))
        first, last = await self._view.find_block(wanted.from_block), await self._view.find_block(wanted.to_block)
        heights = range(self._view.chain.genesis_number, self._head_number() + 1)
        start = _height(first, wanted.from_block, heights)
        end = _height(last, wanted.to_block, heights)
        if start > end and wanted.from_block.number is not None and wanted.to_block.number is None:
            return []
        if start > end:
            raise RpcError(INVALID_PARAMS, "invalid block range params")
        start = max(start, heights.start)  # indexers begin at block 0
        if start > end:
            return []
        if last is None:
            text = f"block range extends beyond current head block: requested {end}, head {self._head_number()}"
            raise RpcError(INVALID_PARAMS, text)
        allowance = Allowance(BLOCK_JSON_BYTES_MAX if start == end else self._logs_bytes_max)
        steps = self._collect_logs(wanted, start, end, self._reference(last), allowance)
        del first, last
        result: list[dict[str, Any]] = await self._run(steps)
        return result

    def _collect_logs(
        self, wanted: LogFilter, start: int, end: int, last: Callable[[], RpcBlock], allowance: Allowance
    ) -> Steps[list[dict[str, Any]]]:
        self._view.check_not_pruned(start, end)
        began = self._clock()
        collected = list[dict[str, Any]]()
        log_count = size_bytes = 0
        for number in self._view.chain.heights_with_logs(wanted.addresses, start, end):
            if start == end:
                return (yield from _block_logs(last, wanted, allowance))
            block = last() if number == end else self._view.by_number(number)
            if block is None:
                raise RpcError(SERVER_ERROR, "unknown block")
            totals = matching_log_totals(block, wanted)
            log_count += totals.log_count
            size_bytes += logs_json_bytes_min(totals)
            if log_count > LOGS_MAX:
                text = f"query returned more than {LOGS_MAX} results"
                raise RpcError(LIMIT_EXCEEDED, text + _suggested_range(start, max(start, number - 1)))
            if size_bytes > self._logs_bytes_max:
                collected.clear()  # the scan continues, because the errors that suggest a range are more useful
            elif totals.log_count:
                allowance.check(size_bytes)
                collected += logs_json(block, wanted)
            del block
            if self._clock() - began > LOGS_S_MAX and number < end:
                raise RpcError(LIMIT_EXCEEDED, "query timeout exceeded" + _suggested_range(start, number))
            yield None
        if size_bytes > self._logs_bytes_max:
            raise RpcError(RESPONSE_TOO_LARGE, "response too large")
        return collected


def _block_logs(load: Callable[[], RpcBlock], wanted: LogFilter, allowance: Allowance) -> Steps[list[dict[str, Any]]]:
    block = load()
    totals = matching_log_totals(block, wanted)
    allowance.check(logs_json_bytes_min(totals), is_final=True)
    by_transaction = yield from collect_in_steps(logs_json_by_transaction(block, wanted) if totals.log_count else ())
    return [log for logs in by_transaction for log in logs]


def _suggested_range(first: int, last: int) -> str:
    """Return the error suffix that indexers such as Ponder parse to retry with a smaller range."""
    return f"; this block range should work: [{first:#x}, {last:#x}]"


def _header(found: RpcBlock | None) -> dict[str, Any] | None:
    return None if found is None else header_json(found.header, found.hash)


def _count(found: RpcBlock | None) -> str | None:
    return None if found is None else quantity(found.transaction_count)


def _transaction_at(found: RpcBlock | None, position: int) -> dict[str, Any] | None:
    return None if found is None or position >= found.transaction_count else included_transaction_json(found, position)


def _raw_transaction_at(found: RpcBlock | None, position: int) -> str | None:
    return None if found is None or position >= found.transaction_count else data(found.transactions[position].raw)


def _height(found: RpcBlock | None, name: BlockId, heights: range) -> int:
    """Return the number of a found block, or of one outside the chain's `heights`. Raises RpcError for any other."""
    if found is not None:
        return found.number
    if name.number is not None and name.number not in heights:
        return name.number
    raise RpcError(SERVER_ERROR, "unknown block")
