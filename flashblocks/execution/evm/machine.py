"""The code of a transaction on revm: our state goes in as a message and as answers, what was written comes back.

The crate in `engine/` says what the bytes mean. A machine serves one transaction at a time and is then free for the
next one; whoever finds none free makes another.
"""

from collections.abc import Callable
from functools import cache
from struct import Struct
from typing import TYPE_CHECKING

from flashblocks.execution.chain_spec import Rules
from flashblocks.execution.errors import OutOfTime, Trapped
from flashblocks.execution.evm.message import Call, Ran
from flashblocks.execution.evm.precompiles import run_alone
from flashblocks.execution.evm.result import SIZE_BYTES, pages_of, take
from flashblocks.execution.evm.told import tell
from flashblocks.execution.evm.wasm import Instance, Module
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import NO_CODE, Code

if TYPE_CHECKING:
    from flashblocks.execution.evm.traced import Tracer

CANCUN, PRAGUE, OSAKA = range(3)
BEFORE_ISTHMUS, SINCE_ISTHMUS, P256_VERIFY = 0x0A, 0x11, 0x100  # precompiles: the last of Ethereum's, and OP's
# An instance never gives memory back: one that a hostile transaction blew up is not used again. 64 KiB each.
PAGES_MAX = 1_024
MESSAGE_BYTES = 16_384  # nearly all are shorter; for longer ones there is made room once

EXISTS, BARE, TAKEN = 1, 2, 4
STOP = 1
TELLS_CALLS = 2

_BLOCK = Struct("<BHQQQQQQ20s32s")
_CALL = Struct("<BQ16s32s20s20s20sB")
_KNOWN = Struct("<20sBQ32s32s")
_ACCOUNT = Struct("<BBQ32s32s")
_PRECOMPILE, _PRECOMPILED = Struct("<HQII"), Struct("<BBQI")
_SIZE = Struct("<I")
_SLOT = Struct("x20s32s")


class Machine:
    """An instance of the engine, and what it is told while it runs."""

    def __init__(self, module: Module) -> None:
        answers = (self._account, self._slot, self._code, self._block_hash, self._precompile, self._clock, self._fetch)
        self._instance = instance = Instance(module, {answer.__name__[1:]: self._guarded(answer) for answer in answers})
        self._engine = instance.function("create")()
        self._room, self._run, self._fastlz_size = (instance.function(name) for name in ("room", "run", "fastlz_size"))
        self._memory = instance.memory
        self._desk = instance.function("desk")(self._engine) & 0xFFFFFFFF
        self._state: BlockState
        self._codes: dict[bytes, Code] = {}
        self._fetched = b""
        self._stopped: BaseException | None = None
        self._pages = self._message_at = self._message_bytes_max = 0

    @property
    def is_bloated(self) -> bool:
        """Whether a transaction has used so much memory that the machine should go."""
        return self._pages > PAGES_MAX

    def run(self, state: BlockState, call: Call) -> Ran:
        """Run a call on `state` and write there what it wrote.

        Raises what reading the state raises, and OutOfTime; then nothing was written.
        """
        state.ran = result = self._ran(state, call, 0)
        return take(state, result)

    def run_telling(self, state: BlockState, call: Call, tracer: "Tracer") -> Ran | None:
        """The same, telling `tracer` of the calls. None, and nothing written, where there is more to be told."""
        result = self._ran(state, call, TELLS_CALLS)
        at = SIZE_BYTES + _SIZE.unpack_from(result)[0]
        if at == SIZE_BYTES:
            return None
        tell(result[SIZE_BYTES:at], tracer)
        return take(state, result, at)

    def _ran(self, state: BlockState, call: Call, flags: int) -> bytes:
        self._state = state
        size = self._write(_message(state, call, self._known, flags))
        try:
            place = self._run(self._engine, size)
        except Trapped as error:
            place = self._instance.function("last_words")()
            raise Trapped(f"{error}: {self._read(place).decode(errors='replace')}") from None
        finally:
            del self._state
            self._codes.clear()
        if self._stopped is not None:
            stopped, self._stopped = self._stopped, None
            raise stopped
        result = self._read(place)
        self._pages = pages_of(result)
        return result

    def fastlz_size(self, data: bytes) -> int:
        """As `primitives.fastlz.fastlz_size`."""
        return self._fastlz_size(self._engine, self._write(data)) & 0xFFFFFFFF

    def _read(self, place: int) -> bytes:
        at, size = place >> 32, place & 0xFFFFFFFF
        return self._memory[at : at + size].tobytes()

    def _write(self, message: bytes) -> int:
        size = len(message)
        if size > self._message_bytes_max:
            self._message_bytes_max = max(size, MESSAGE_BYTES)
            self._message_at = self._room(self._engine, self._message_bytes_max) & 0xFFFFFFFF
        self._memory[self._message_at : self._message_at + size] = message
        return size

    def _known(self, address: bytes) -> tuple[int, int, bytes, bytes]:
        """Flags, nonce, balance and code hash as the engine wants them."""
        state = self._state
        record = state.record(address)
        if record is None:
            return BARE, 0, _NOTHING, _NOTHING
        nonce, balance, code = record
        self._codes[code.hash] = code
        flags = EXISTS | BARE if state.is_bare(address) else EXISTS
        if not nonce and code is NO_CODE and state.has_code_or_nonce(address):
            flags |= TAKEN
        return flags, nonce, balance.to_bytes(32, "big"), code.hash

    # What the engine asks while it runs: the question lies on the desk, the answer is laid over it

    def _guarded(self, answer: Callable[[], None]) -> Callable[[], None]:
        """An exception ends the transaction and is raised again when the engine has returned."""

        def guarded() -> None:
            try:
                answer()
            except BaseException as error:
                self._stopped = error
                self._memory[self._desk] = STOP

        return guarded

    def _account(self) -> None:
        desk = self._desk
        known = self._known(bytes(self._memory[desk + 1 : desk + 21]))
        _ACCOUNT.pack_into(self._memory, desk, 0, *known)

    def _slot(self) -> None:
        desk, memory = self._desk, self._memory
        address, slot = _SLOT.unpack_from(memory, desk)
        memory[desk : desk + 33] = self._state.get_storage(address, int.from_bytes(slot)).to_bytes(33)

    def _code(self) -> None:
        code_hash = bytes(self._memory[self._desk + 1 : self._desk + 33])
        self._fetched = raw = self._codes[code_hash].raw
        self._memory[self._desk : self._desk + 5] = (len(raw) << 8).to_bytes(5, "little")

    def _block_hash(self) -> None:
        desk = self._desk
        number = int.from_bytes(self._memory[desk + 1 : desk + 9], "little")
        found = self._state.get_ancestor_hash(number) or _NOTHING
        self._memory[desk : desk + 33] = b"\0" + found

    def _precompile(self) -> None:
        number, gas, at, size = _PRECOMPILE.unpack_from(self._memory, self._desk + 1)
        self._look_at_clock()  # one instruction for the engine, but perhaps milliseconds
        found = run_alone(self._state, number, gas, self._memory[at : at + size])
        if found is None:
            self._memory[self._desk : self._desk + 2] = b"\0\0"
            return
        self._fetched = found.output
        _PRECOMPILED.pack_into(self._memory, self._desk, 0, 1, found.gas_left, len(found.output))

    def _clock(self) -> None:
        self._look_at_clock()
        self._memory[self._desk] = 0

    def _look_at_clock(self) -> None:
        state = self._state
        if state.deadline is not None and state.clock is not None and state.clock() >= state.deadline:
            raise OutOfTime("execution deadline passed")

    def _fetch(self) -> None:
        at = int.from_bytes(self._memory[self._desk + 1 : self._desk + 5], "little")
        self._memory[at : at + len(self._fetched)] = self._fetched
        self._memory[self._desk] = 0


_NOTHING = bytes(32)

Known = Callable[[bytes], tuple[int, int, bytes, bytes]]


def _message(state: BlockState, call: Call, known: Known, flags: int) -> bytes:
    environment = state.environment
    fork, precompiles = _fork(environment.rules)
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
    sender, to, code_at = call.sender, call.to, call.code_at
    told = {sender, to, code_at}
    head = _CALL.pack(
        call.is_create | flags,
        call.gas,
        call.gas_price.to_bytes(16, "little"),
        call.value.to_bytes(32, "big"),
        sender,
        to,
        code_at,
        len(told) + call.is_create,
    )
    accounts = [_KNOWN.pack(address, *known(address)) for address in told]
    if call.is_create:  # revm counts the nonce up itself
        flags, nonce, balance, code_hash = known(sender)
        accounts.append(_KNOWN.pack(sender, flags, nonce - 1, balance, code_hash))
    return b"".join((block, head, *accounts, _warm(state, told), call.data))


@cache
def _fork(rules: Rules) -> tuple[int, int]:
    """Which of Ethereum's forks the rules have, and which precompiles."""
    precompiles = (SINCE_ISTHMUS if rules.isthmus else BEFORE_ISTHMUS) | (P256_VERIFY if rules.fjord else 0)
    return (OSAKA if rules.osaka else PRAGUE if rules.isthmus else CANCUN), precompiles


def _warm(state: BlockState, told: set[bytes]) -> bytes:
    """Addresses with slots that are warm besides precompiles, fee recipient and those of the call itself."""
    more = state.warm - state.warm_from_start
    if len(more) <= len(told) and more <= told:
        return b"\0\0\0\0"
    slots: dict[bytes, list[bytes]] = {}
    for place in more:
        if type(place) is tuple:
            slots.setdefault(place[0], []).append(place[1].to_bytes(32, "big"))
        else:
            slots.setdefault(place, [])
    found = [_SIZE.pack(len(slots))]
    for address, keys in slots.items():
        found += (address, _SIZE.pack(len(keys)), *keys)
    return b"".join(found)
