"""The Python host of revm: encodes a call, serves revm's state queries, and applies the resulting writes.

The Rust crate in `engine/` defines the byte formats. An instance runs one transaction at a time and is then reused; a
caller that finds no idle instance creates another.

A query costs as much as hundreds of instructions, and consecutive transactions tend to use the same contracts. revm
therefore keeps storage slots while only its own results change them, and a message includes the recent contracts.
"""

from collections.abc import Callable
from functools import cache
from struct import Struct

from flashblocks.execution.chain_spec import Rules
from flashblocks.execution.errors import StateNotFetched, WasmTrap
from flashblocks.execution.evm.message import EvmCall, EvmResult
from flashblocks.execution.evm.precompiles import run_without_frame
from flashblocks.execution.evm.revm_result import SIZE_BYTES, apply_result, memory_pages
from flashblocks.execution.evm.wasm import Instance, Module
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.journal import AccountRecord

CANCUN, PRAGUE, OSAKA = range(3)
LAST_PRECOMPILE_BEFORE_ISTHMUS, LAST_PRECOMPILE_SINCE_ISTHMUS, P256_VERIFY = (
    0x0A,
    0x11,
    0x100,
)  # last Ethereum precompile; OP's P256VERIFY
MESSAGE_BUFFER_BYTES = 16_384  # enough for nearly all messages; the buffer grows once for a longer one
RECENT_CONTRACTS_MAX = 16

ACCOUNT_EXISTS = 1
STORAGE_EMPTY = 2
CREATE_COLLIDES = 4
STATUS_ABORT = 1
FLAG_KEEP_SLOTS = 4

_BLOCK = Struct("<BHQQQQQQ20s32s")
_CALL = Struct("<BQ16s32s20s20s20sB")
_PREFETCHED_ACCOUNT = Struct("<20sBQ32s32s")
_ACCOUNT = Struct("<BBQ32s32s")
_PRECOMPILE_REQUEST = Struct("<HQII")
_PRECOMPILE_RESPONSE = Struct("<BBQI")
_SIZE = Struct("<I")
_SLOT = Struct("x20s32s")


class _RecentContracts:
    """Contracts that revm has asked for, encoded for the next messages. They apply to any state with these records."""

    def __init__(self) -> None:
        self.records: dict[bytes, AccountRecord] = {}
        self.codes: dict[bytes, Code] = {}
        self.encoded: list[bytes] = []

    def add(self, address: bytes, record: AccountRecord | None) -> None:
        if record is not None and record[2] is not NO_CODE and len(self.records) < RECENT_CONTRACTS_MAX:
            nonce, balance, code = self.records[address] = record
            self.codes[code.hash] = code
            # Without STORAGE_EMPTY, which can end while the record stays the same.
            entry = _PREFETCHED_ACCOUNT.pack(address, ACCOUNT_EXISTS, nonce, balance.to_bytes(32, "big"), code.hash)
            self.encoded.append(entry)


class RevmInstance:
    """A WebAssembly instance of revm, with the host callbacks that it invokes during execution.

    Attributes:
        pages: The size of the instance's memory in 64 KiB pages. WebAssembly memory never shrinks.
    """

    def __init__(self, module: Module) -> None:
        callbacks = (
            self._account,
            self._slot,
            self._code,
            self._block_hash,
            self._precompile,
            self._clock,
            self._fetch,
        )
        self._instance = instance = Instance(module, {each.__name__[1:]: each for each in callbacks}, self._abort)
        self._engine = instance.function("create")()
        self._reserve_message, self._run, self._fastlz_size = (
            instance.function(name) for name in ("reserve_input", "run", "fastlz_size")
        )
        self._memory = instance.memory
        self._exchange_buffer = instance.function("exchange_buffer")(self._engine) & 0xFFFFFFFF
        self._state: BlockState
        self._codes: dict[bytes, Code] = {}
        self._recent = _RecentContracts()
        self._storage_version = object()  # of the slots that revm has kept
        self._pending_bytes = b""
        self._host_error: BaseException | None = None
        self._message_at = self._message_bytes_max = 0
        self.pages = instance.pages()

    def close(self) -> None:
        """Free the instance's memory without waiting for the garbage collector, which may be disabled."""
        del self._reserve_message, self._run, self._fastlz_size  # calling them now would crash the process
        self._instance.close()

    def run(self, state: BlockState, call: EvmCall) -> EvmResult:
        """Run a call on `state` and apply its writes.

        Raises OutOfTime or any error from reading the state; nothing has been written in that case.
        """
        encoded = self._execute(state, call, 0)
        self._raise_host_error()
        state.last_revm_result = encoded
        return self._apply(state, encoded, SIZE_BYTES)

    def run_traced(self, state: BlockState, call: EvmCall) -> EvmResult | None:
        """Like `run`, and report the call to the state's tracer.

        Return None, writing and reporting nothing, if the call needs the interpreter.
        """
        from flashblocks.execution.evm.revm_trace import replay_trace
        from flashblocks.execution.evm.traced_frame import TRACE_ACCESSES

        details = state.tracer.revm_details
        encoded = self._execute(state, call, details)
        at = SIZE_BYTES + _SIZE.unpack_from(encoded)[0]
        trace = encoded[SIZE_BYTES:at]
        try:
            self._raise_host_error()
        except StateNotFetched:
            if details & TRACE_ACCESSES:  # a deposit that ends here is still included, and has a prestate
                replay_trace(trace, state)
            raise
        return self._apply(state, encoded, at) if replay_trace(trace, state) else None

    def _apply(self, state: BlockState, encoded: bytes, at: int) -> EvmResult:
        result = apply_result(state, encoded, at)
        state.storage_version = self._storage_version
        return result

    def _raise_host_error(self) -> None:
        if self._host_error is not None:
            host_error = self._host_error
            self._host_error = None
            raise host_error

    def _execute(self, state: BlockState, call: EvmCall, flags: int) -> bytes:
        """Return revm's trace and result, or only the trace if a callback has set `_host_error`."""
        if state.storage_version is self._storage_version:
            flags |= FLAG_KEEP_SLOTS
        self._state = state
        self._host_error = None
        self._storage_version = object()
        if not self._recent.records.items() <= state.accounts.items():
            self._recent = _RecentContracts()
        size = self._write(_encode_message(state, call, self._account_info, self._recent.encoded, flags))
        try:
            location = self._run(self._engine, size)
        except WasmTrap as error:
            location = self._instance.function("panic_message")()
            raise WasmTrap(f"{error}: {self._read(location).decode(errors='replace')}") from None
        finally:
            del self._state
            self._codes.clear()
        result = self._read(location)
        # Asking wasmtime is slower, but a long result may itself have grown the memory.
        has_pages = self._host_error is None and len(result) <= MESSAGE_BUFFER_BYTES
        self.pages = memory_pages(result) if has_pages else self._instance.pages()
        return result

    def fastlz_size(self, data: bytes) -> int:
        """Return the FastLZ-compressed size of `data`, like `primitives.fastlz.fastlz_size`."""
        return self._fastlz_size(self._engine, self._write(data)) & 0xFFFFFFFF

    def _read(self, location: int) -> bytes:
        at = location >> 32
        size = location & 0xFFFFFFFF
        return self._memory[at : at + size].tobytes()

    def _write(self, message: bytes) -> int:
        size = len(message)
        if size > self._message_bytes_max:
            self._message_bytes_max = max(size, MESSAGE_BUFFER_BYTES)
            self._message_at = self._reserve_message(self._engine, self._message_bytes_max) & 0xFFFFFFFF
            self.pages = self._instance.pages()
        self._memory[self._message_at : self._message_at + size] = message
        return size

    def _account_info(self, address: bytes) -> tuple[int, int, bytes, bytes]:
        """Return an account's flags, nonce, balance and code hash in the form that revm expects."""
        state = self._state
        record = state.record(address)
        if record is None:
            return STORAGE_EMPTY, 0, _ZERO_WORD, _ZERO_WORD
        nonce, balance, code = record
        self._codes[code.hash] = code
        flags = ACCOUNT_EXISTS | STORAGE_EMPTY if state.has_empty_storage(address) else ACCOUNT_EXISTS
        if not nonce and code is NO_CODE and state.has_code_or_nonce(address):
            flags |= CREATE_COLLIDES
        return flags, nonce, balance.to_bytes(32, "big"), code.hash

    def _abort(self, error: BaseException) -> None:
        """Abort the transaction whose callback has raised `error`, which is raised again after revm returns."""
        self._host_error = error
        self._memory[self._exchange_buffer] = STATUS_ABORT

    # Host callbacks. Each reads its request from the exchange buffer and overwrites it with the response. Their names,
    # without the underscore, are the names of the module's imports.

    def _account(self) -> None:
        buffer = self._exchange_buffer
        address = bytes(self._memory[buffer + 1 : buffer + 21])
        _ACCOUNT.pack_into(self._memory, buffer, 0, *self._account_info(address))
        self._recent.add(address, self._state.record(address))

    def _slot(self) -> None:
        buffer = self._exchange_buffer
        memory = self._memory
        address, slot = _SLOT.unpack_from(memory, buffer)
        memory[buffer : buffer + 33] = self._state.get_storage(address, int.from_bytes(slot)).to_bytes(33)

    def _code(self) -> None:
        code_hash = bytes(self._memory[self._exchange_buffer + 1 : self._exchange_buffer + 33])
        self._pending_bytes = raw = (self._codes.get(code_hash) or self._recent.codes[code_hash]).raw
        self._memory[self._exchange_buffer : self._exchange_buffer + 5] = (len(raw) << 8).to_bytes(5, "little")

    def _block_hash(self) -> None:
        buffer = self._exchange_buffer
        number = int.from_bytes(self._memory[buffer + 1 : buffer + 9], "little")
        found = self._state.get_ancestor_hash(number) or _ZERO_WORD
        self._memory[buffer : buffer + 33] = b"\0" + found

    def _precompile(self) -> None:
        number, gas, at, size = _PRECOMPILE_REQUEST.unpack_from(self._memory, self._exchange_buffer + 1)
        self._state.check_deadline()  # revm counts a precompile as one instruction, but it may take milliseconds
        found = run_without_frame(self._state, number, gas, self._memory[at : at + size])
        if found is None:
            self._memory[self._exchange_buffer : self._exchange_buffer + 2] = b"\0\0"
            return
        self._pending_bytes = found.output
        _PRECOMPILE_RESPONSE.pack_into(self._memory, self._exchange_buffer, 0, 1, found.gas_left, len(found.output))

    def _clock(self) -> None:
        self._state.check_deadline()
        self._memory[self._exchange_buffer] = 0

    def _fetch(self) -> None:
        at = int.from_bytes(self._memory[self._exchange_buffer + 1 : self._exchange_buffer + 5], "little")
        self._memory[at : at + len(self._pending_bytes)] = self._pending_bytes
        self._memory[self._exchange_buffer] = 0


_ZERO_WORD = bytes(32)

AccountInfoLookup = Callable[[bytes], tuple[int, int, bytes, bytes]]


def _encode_message(
    state: BlockState, call: EvmCall, account_info: AccountInfoLookup, recent: list[bytes], flags: int
) -> bytes:
    environment = state.environment
    fork, precompiles = _fork_parameters(environment.rules)
    block = _BLOCK.pack(
        fork,
        precompiles,
        environment.chain_id,
        environment.number,
        environment.timestamp,
        environment.gas_limit,
        environment.base_fee,
        state.blob_base_fee,
        environment.fee_recipient,
        environment.prev_randao,
    )
    sender = call.sender
    to = call.to
    code_at = call.code_address
    prefetched = {sender, to, code_at}
    head = _CALL.pack(
        call.is_create | flags,
        call.gas,
        call.gas_price.to_bytes(16, "little"),
        call.value.to_bytes(32, "big"),
        sender,
        to,
        code_at,
        len(recent) + len(prefetched) + call.is_create,
    )
    accounts = [_PREFETCHED_ACCOUNT.pack(address, *account_info(address)) for address in prefetched]
    if call.is_create:  # revm increments the nonce itself
        flags, nonce, balance, code_hash = account_info(sender)
        accounts.append(_PREFETCHED_ACCOUNT.pack(sender, flags, nonce - 1, balance, code_hash))
    return b"".join((block, head, *recent, *accounts, _encode_warm_set(state, prefetched), call.data))


@cache
def _fork_parameters(rules: Rules) -> tuple[int, int]:
    """Return the Ethereum fork and the set of precompiles for `rules`, encoded for revm."""
    precompiles = (LAST_PRECOMPILE_SINCE_ISTHMUS if rules.isthmus else LAST_PRECOMPILE_BEFORE_ISTHMUS) | (
        P256_VERIFY if rules.fjord else 0
    )
    return (OSAKA if rules.osaka else PRAGUE if rules.isthmus else CANCUN), precompiles


def _encode_warm_set(state: BlockState, prefetched: set[bytes]) -> bytes:
    """Encode the warm addresses and slots other than precompiles, the fee recipient and the call's own accounts."""
    extra = state.warm - state.warm_from_start
    if len(extra) <= len(prefetched) and extra <= prefetched:
        return b"\0\0\0\0"
    slots: dict[bytes, list[bytes]] = {}
    for entry in extra:
        if type(entry) is tuple:
            slots.setdefault(entry[0], []).append(entry[1].to_bytes(32, "big"))
        else:
            slots.setdefault(entry, [])
    found = [_SIZE.pack(len(slots))]
    for address, keys in slots.items():
        found += (address, _SIZE.pack(len(keys)), *keys)
    return b"".join(found)
