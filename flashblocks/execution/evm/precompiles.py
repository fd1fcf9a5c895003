"""The precompiles of each fork: their prices, OP's additions and input limits, and the compiled code that runs them.

Importing py-evm takes a second, so it is imported only for the interpreter (`table`) or if WebAssembly cannot run.
"""

import hashlib
from collections.abc import Callable
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from flashblocks.execution.chain_spec import Rules
from flashblocks.execution.errors import InvalidTransaction, OutOfTime
from flashblocks.execution.evm import portable
from flashblocks.execution.evm.modexp import OSAKA_LENGTH_BYTES_MAX, modexp, modexp_gas, modexp_lengths
from flashblocks.execution.evm.p256 import load_cryptography, p256_verify
from flashblocks.execution.primitives.signature import CURVE_ORDER, recover_allowing_high_s
from flashblocks.execution.state.block_state import BlockState

Precompile = Callable[[Any], Any]

ECRECOVER = 0x01
RIPEMD160 = 0x03
MODEXP = 0x05
BN254_ADD = 0x06
BN254_MULTIPLY = 0x07
BN254_PAIRING = 0x08
BLAKE2F = 0x09
BLS_G1_ADD, BLS_G1_MSM, BLS_G2_ADD, BLS_G2_MSM, BLS_PAIRING, BLS_MAP_G1, BLS_MAP_G2 = range(0x0B, 0x12)
POINT_EVALUATION = 0x0A
P256_VERIFY = 0x100

ECRECOVER_GAS = 3_000
BLS_G1_ADD_GAS, BLS_G1_MSM_GAS = 375, 12_000  # EIP-2537
BLS_G2_ADD_GAS = 600
BLS_G2_MSM_GAS = 22_500
BLS_MAP_G1_GAS = 5_500
BLS_MAP_G2_GAS = 23_800
RIPEMD160_GAS = 600
RIPEMD160_WORD_GAS = 120
BN254_ADD_GAS = 150
BN254_MULTIPLY_GAS = 6_000
BN254_PAIRING_GAS = 45_000
BN254_PAIRING_PAIR_GAS = 34_000
BLS_PAIRING_GAS = 37_700
BLS_PAIRING_PAIR_GAS = 32_600
POINT_EVALUATION_GAS = 50_000  # EIP-4844
POINT_EVALUATION_BYTES = 192
FIELD_ELEMENTS_PER_BLOB = 4_096
P256_GAS = 3_450  # RIP-7212, Fjord
P256_OSAKA_GAS = 6_900  # EIP-7951
P256_BYTES = 160
BLAKE2F_BYTES = 213
BN254_PAIR_BYTES = 192

# Input limits in bytes. A longer input fails and consumes all gas (specs: exec-engine.md of each fork).
GRANITE_LIMITS_BYTES = {BN254_PAIRING: 112_687}
ISTHMUS_LIMITS_BYTES = {BLS_G1_MSM: 513_760, BLS_G2_MSM: 488_448, BLS_PAIRING: 235_008}
JOVIAN_LIMITS_BYTES = {BN254_PAIRING: 81_984, BLS_G1_MSM: 288_960, BLS_G2_MSM: 278_784, BLS_PAIRING: 156_672}
KARST_LIMITS_BYTES = {BN254_PAIRING: 57_600}
LAGOON_LIMITS_BYTES = {BLS_G1_MSM: 130_720, BLS_G2_MSM: 130_752, BLS_PAIRING: 130_560}

# A running precompile cannot be interrupted. A call that costs more gas than this starts only if it can finish before
# the deadline. The assumed speeds are a third below those measured for the slowest known inputs.
LONG_CALL_GAS = 200_000
GAS_PER_S = {BLAKE2F: 50e6, BN254_PAIRING: 70e6, BLS_G1_MSM: 60e6, BLS_G2_MSM: 50e6, BLS_PAIRING: 50e6}
PORTABLE_PAIRING_GAS_PER_S = 15e6
GAS_PER_S_DEFAULT = 100e6  # hashes and copies, which memory size bounds
# MODEXP speed, keyed by whether Osaka is active; Osaka charges more gas for the same work.
MODEXP_GAS_PER_S = {False: 15e6, True: 130e6}

TRUE_WORD = bytes(31) + b"\1"
FALSE_WORD = bytes(32)


def address(number: int) -> bytes:
    """Return the 20-byte address of a precompile number."""
    return number.to_bytes(20, "big")


class PrecompileError(Exception):
    """The precompile call fails and consumes all its gas."""


class PrecompileOutOfGas(PrecompileError):
    """The precompile call lacks gas, or its input exceeds the fork's size limit."""


def table(rules: Rules, native: bool = True) -> dict[bytes, Precompile]:
    """Return the interpreter's precompiles by address; this imports py-evm. With `native=False`, prefer py-evm's."""
    from eth.vm.forks.cancun.computation import CANCUN_PRECOMPILES
    from eth.vm.forks.prague.computation import PRAGUE_PRECOMPILES

    known = PRAGUE_PRECOMPILES if rules.isthmus else CANCUN_PRECOMPILES
    found = {int.from_bytes(where, "big"): run for where, run in known.items()}
    found |= _py_evm_replacements(rules) | (_native_precompiles(rules) if native else {})
    return {address(number): _adapt_to_py_evm(run) for number, run in _with_input_limits(found, rules).items()}


def _adapt_to_py_evm(run: Precompile) -> Precompile:
    from eth.exceptions import OutOfGas, VMError

    def precompile(computation: Any) -> None:
        try:
            run(computation)
        except PrecompileError as failed:
            raise (OutOfGas if isinstance(failed, PrecompileOutOfGas) else VMError)(str(failed)) from failed

    return precompile


def _py_evm_replacements(rules: Rules) -> dict[int, Precompile]:
    """Return the precompiles that py-evm lacks, implements incorrectly, or may fail to load."""
    found: dict[int, Precompile] = {MODEXP: run_modexp_osaka if rules.osaka else run_modexp, RIPEMD160: run_ripemd160}
    if rules.fjord:
        found[P256_VERIFY] = run_p256_osaka if rules.osaka else run_p256
    return found


def _with_input_limits(found: dict[int, Precompile], rules: Rules) -> dict[int, Precompile]:
    limits = dict(GRANITE_LIMITS_BYTES) if rules.granite else {}
    if rules.isthmus:
        limits.update(ISTHMUS_LIMITS_BYTES)
    if rules.jovian:
        limits.update(JOVIAN_LIMITS_BYTES)
    if rules.karst:
        limits.update(KARST_LIMITS_BYTES)
    if rules.lagoon:
        limits.update(LAGOON_LIMITS_BYTES)
    return found | {number: with_input_limit(found[number], limit) for number, limit in limits.items()}


@cache
def gas_throughput(osaka: bool) -> dict[bytes, float]:
    """Return the assumed gas per second, by address, of the precompiles in which one call can run for long."""
    found = {address(number): gas_per_s for number, gas_per_s in GAS_PER_S.items()}
    found[address(MODEXP)] = MODEXP_GAS_PER_S[osaka]
    return found


class PrecompileCall:
    """The minimal py-evm computation interface that a precompile needs, for calls that come from revm."""

    def __init__(self, state: BlockState, number: int, gas: int, data: memoryview) -> None:
        self.state = state
        self.number = number
        self.gas_left = gas
        self.data = data
        self.output = b""

    @property
    def msg(self) -> PrecompileCall:
        """This object, through which py-evm reads the input. A property, because an attribute would be a cycle."""
        return self

    @property
    def data_as_bytes(self) -> bytes:
        """The call data, under the name that py-evm expects."""
        return bytes(self.data)

    def consume_gas(self, amount: int, reason: str = "") -> None:
        """Charge gas before the work, and raise OutOfTime if the work would not finish before the deadline."""
        if amount > self.gas_left:
            raise PrecompileOutOfGas(reason)
        self.gas_left -= amount
        check_deadline(self.state, address(self.number), amount)

    @property
    def _output(self) -> bytes:
        return self.output

    @_output.setter
    def _output(self, output: bytes) -> None:
        self.output = output


@cache
def _host_precompiles(rules: Rules) -> dict[int, Precompile]:
    """Return the precompiles that Python runs for revm, because the WebAssembly module does not contain them."""
    return _with_input_limits(_py_evm_replacements(rules) | _native_precompiles(rules), rules)


def run_without_frame(state: BlockState, number: int, gas: int, data: memoryview) -> PrecompileCall | None:
    """Run a precompile on a borrowed view of revm's memory. Return None if it fails and consumes all gas.

    Raises OutOfTime if the call would not finish before the state's deadline.
    """
    call = PrecompileCall(state, number, gas, data)
    try:
        _host_precompiles(state.environment.rules)[number](call)
    except PrecompileError:
        return None
    return call


def check_deadline(state: BlockState, precompile: bytes, gas: int) -> None:
    """Raise OutOfTime if a long precompile call, which cannot be interrupted, would overrun the deadline."""
    if gas <= LONG_CALL_GAS or state.deadline is None or state.clock is None:
        return
    speed = gas_throughput(state.environment.rules.osaka).get(precompile, GAS_PER_S_DEFAULT)
    if precompile == address(BN254_PAIRING) and bn254_library() is None:
        speed = PORTABLE_PAIRING_GAS_PER_S
    if state.clock() + gas / speed >= state.deadline:
        raise OutOfTime("a long precompile call would not finish before the deadline")


def _native_precompiles(rules: Rules) -> dict[int, Precompile]:
    """Return the precompiles for which compiled code is faster than py-evm."""
    from flashblocks.execution.evm import bls12_381

    found: dict[int, Precompile] = {
        ECRECOVER: run_ecrecover,
        BN254_ADD: run_bn254_add,
        BN254_MULTIPLY: run_bn254_multiply,
        BN254_PAIRING: run_bn254_pairing,
        BLAKE2F: run_blake2f,
        POINT_EVALUATION: _point_evaluation(bls12_381),
    }
    if rules.isthmus:
        found.update(_bls12(bls12_381))
    return found


def _point_evaluation(curve: Any) -> Precompile:
    """Build the KZG precompile. py-evm's loads the whole trusted setup per call (1 s); this one needs one point."""
    output = FIELD_ELEMENTS_PER_BLOB.to_bytes(32, "big") + curve.ORDER.to_bytes(32, "big")

    def point_evaluation(computation: Any) -> None:
        computation.consume_gas(POINT_EVALUATION_GAS, "point evaluation")
        data = computation.msg.data
        if len(data) != POINT_EVALUATION_BYTES:
            raise PrecompileError("invalid input length")
        versioned = data[:32]
        z = data[32:64]
        y = data[64:96]
        commitment = data[96:144]
        proof = data[144:]
        if versioned != b"\1" + hashlib.sha256(commitment).digest()[1:]:
            raise PrecompileError("mismatched versioned hash")
        if not run_curve_operation(lambda _: curve.verify_kzg_proof(commitment, z, y, proof), data):
            raise PrecompileError("error verifying kzg proof")
        computation._output = output

    return point_evaluation


@cache
def bn254_library() -> Any:
    """Return the native bn254 module, which takes 0.1 s to load, or None if its wheel is missing or cannot load."""
    try:
        from flashblocks.execution.evm import bn254
    except ImportError, OSError:
        return None
    return bn254


@cache
def has_blake2b_library() -> bool:
    """Return whether the native wheel that py-evm's BLAKE2F looks for is installed."""
    try:
        import blake2b  # noqa: F401
    except ImportError:
        return False
    return True


def warm_up(loader: portable.ModuleLoader | None = None) -> None:
    """Load the compiled code now, so that it is not loaded while a block is executing."""
    import flashblocks.execution.evm.bls12_381  # noqa: F401

    load_cryptography()
    if bn254_library() is None:
        portable.load(loader)


def run_bn254_add(computation: Any) -> None:
    """Run ECADD (EIP-196)."""
    computation.consume_gas(BN254_ADD_GAS, "ecAdd")
    computation._output = _run_bn254(BN254_ADD, "add", padded_input(computation, 128))


def run_bn254_multiply(computation: Any) -> None:
    """Run ECMUL (EIP-196)."""
    computation.consume_gas(BN254_MULTIPLY_GAS, "ecMul")
    computation._output = _run_bn254(BN254_MULTIPLY, "multiply", padded_input(computation, 96))


def run_bn254_pairing(computation: Any) -> None:
    """Run ECPAIRING (EIP-197)."""
    pairs, rest = divmod(len(computation.msg.data), BN254_PAIR_BYTES)
    computation.consume_gas(BN254_PAIRING_GAS + BN254_PAIRING_PAIR_GAS * pairs, "ecPairing")
    if rest:
        raise PrecompileError("ecPairing: input length is not a valid number of pairs")
    computation._output = _run_bn254(BN254_PAIRING, "pairing", computation.msg.data_as_bytes)


def _run_bn254(number: int, operation: str, data: bytes) -> bytes:
    library = bn254_library()
    run = partial(portable.run, f"bn254_{operation}") if library is None else getattr(library, operation)
    return run_curve_operation(run, data) or _run_in_py_evm(number, data)


def _run_in_py_evm(number: int, data: bytes) -> bytes:
    """Return the output of py-evm's precompile, without charging gas."""
    from eth.exceptions import VMError
    from eth.vm.forks.prague.computation import PRAGUE_PRECOMPILES

    message = SimpleNamespace(data=data, data_as_bytes=data)
    computation = SimpleNamespace(msg=message, consume_gas=lambda amount, reason: None)
    try:
        PRAGUE_PRECOMPILES[address(number)](computation)
    except VMError as error:
        raise PrecompileError(str(error)) from error
    return bytes(computation.output)


def _bls12(curve: Any) -> dict[int, Precompile]:
    def fixed(run: Callable[[bytes], bytes], size: int, gas: int) -> Precompile:
        def precompile(computation: Any) -> None:
            if len(computation.msg.data) != size:
                raise PrecompileError(f"input must be {size} bytes")
            computation.consume_gas(gas, "BLS12-381")
            computation._output = run_curve_operation(run, computation.msg.data_as_bytes)

        return precompile

    def msm(run: Callable[[bytes], bytes], size: int, gas: int, discounts: tuple[int, ...]) -> Precompile:
        def precompile(computation: Any) -> None:
            pairs, rest = divmod(len(computation.msg.data), size)
            if rest or not pairs:
                raise PrecompileError("input length is not a valid number of pairs")
            discount = discounts[min(pairs, len(discounts)) - 1]
            computation.consume_gas(pairs * gas * discount // 1_000, "BLS12-381 MSM")
            computation._output = run_curve_operation(run, computation.msg.data_as_bytes)

        return precompile

    def pairing(computation: Any) -> None:
        pairs, rest = divmod(len(computation.msg.data), curve.PAIRING_BYTES)
        if rest or not pairs:
            raise PrecompileError("input length is not a valid number of pairs")
        computation.consume_gas(BLS_PAIRING_GAS + BLS_PAIRING_PAIR_GAS * pairs, "BLS12-381 pairing")
        computation._output = (
            TRUE_WORD if run_curve_operation(curve.pairing_is_one, computation.msg.data_as_bytes) else FALSE_WORD
        )

    return {
        BLS_G1_ADD: fixed(curve.g1_add, 2 * curve.G1_BYTES, BLS_G1_ADD_GAS),
        BLS_G1_MSM: msm(curve.g1_msm, curve.G1_PAIR_BYTES, BLS_G1_MSM_GAS, curve.G1_DISCOUNTS),
        BLS_G2_ADD: fixed(curve.g2_add, 2 * curve.G2_BYTES, BLS_G2_ADD_GAS),
        BLS_G2_MSM: msm(curve.g2_msm, curve.G2_PAIR_BYTES, BLS_G2_MSM_GAS, curve.G2_DISCOUNTS),
        BLS_PAIRING: pairing,
        BLS_MAP_G1: fixed(curve.map_to_g1, curve.FIELD_BYTES, BLS_MAP_G1_GAS),
        BLS_MAP_G2: fixed(curve.map_to_g2, 2 * curve.FIELD_BYTES, BLS_MAP_G2_GAS),
    }


def run_curve_operation(run: Callable[[bytes], Any], data: bytes) -> Any:
    """Run a curve operation, converting the ValueError for an invalid point into PrecompileError."""
    try:
        return run(data)
    except ValueError as error:
        raise PrecompileError(str(error)) from error


def padded_input(computation: Any, size: int) -> bytes:
    """Return the first `size` bytes of the call's input, padded with zeros."""
    return bytes(computation.msg.data[:size]).ljust(size, b"\0")


def run_blake2f(computation: Any) -> None:
    """Run BLAKE2F (EIP-152) for the interpreter. Check the size first, to avoid copying a long input."""
    if len(computation.msg.data) != BLAKE2F_BYTES:
        raise PrecompileError("blake2f: input must be 213 bytes")
    data = computation.msg.data_as_bytes
    output = None
    if data[-1] <= 1:  # py-evm rejects any other final-block flag
        computation.consume_gas(int.from_bytes(data[:4], "big"), "blake2f")
        if not has_blake2b_library():
            output = portable.run("blake2f", data)
    computation._output = output or _run_in_py_evm(BLAKE2F, data)


def with_input_limit(run: Precompile, limit_bytes: int) -> Precompile:
    """Wrap a precompile so that it fails for an input longer than `limit_bytes`."""

    def run_limited(computation: Any) -> Any:
        if len(computation.msg.data) > limit_bytes:
            raise PrecompileOutOfGas(f"precompile input above {limit_bytes} bytes")
        return run(computation)

    return run_limited


def run_ecrecover(computation: Any) -> None:
    """Run ECRECOVER: output the signer's address as a word, or nothing for an invalid signature."""
    computation.consume_gas(ECRECOVER_GAS, "ecRecover")
    data = padded_input(computation, 128)
    v, r, s = (int.from_bytes(data[at : at + 32], "big") for at in (32, 64, 96))
    if v not in (27, 28) or not 0 < r < CURVE_ORDER or not 0 < s < CURVE_ORDER:
        return
    try:
        signer = recover_allowing_high_s(data[:32], r, s, v - 27)
    except InvalidTransaction:
        return
    computation._output = bytes(12) + signer


def run_modexp(computation: Any) -> None:
    """Run MODEXP (EIP-198, EIP-2565)."""
    data = computation.msg.data
    computation.consume_gas(modexp_gas(data), "modexp")
    computation._output = modexp(data)


def run_modexp_osaka(computation: Any) -> None:
    """Run MODEXP with Osaka's rules (EIP-7823, EIP-7883): any length above the limit fails the call."""
    data = computation.msg.data
    if max(modexp_lengths(data)) > OSAKA_LENGTH_BYTES_MAX:
        raise PrecompileOutOfGas(f"modexp: an operand is longer than {OSAKA_LENGTH_BYTES_MAX} bytes")
    computation.consume_gas(modexp_gas(data, osaka=True), "modexp")
    computation._output = modexp(data)


def _ripemd160(data: bytes) -> bytes:
    """Hash with RIPEMD-160. OpenSSL 3 may lack it, so fall back to pycryptodome, a dependency of py-evm."""
    try:
        return hashlib.new("ripemd160", data).digest()
    except ValueError:
        from Crypto.Hash import RIPEMD160 as module

        return module.new(data).digest()


def run_ripemd160(computation: Any) -> None:
    """Run RIPEMD160 and output the digest padded to a word."""
    words = (len(computation.msg.data) + 31) // 32
    computation.consume_gas(RIPEMD160_GAS + RIPEMD160_WORD_GAS * words, "ripemd160")
    computation._output = bytes(12) + _ripemd160(computation.msg.data_as_bytes)


def run_p256(computation: Any, gas: int = P256_GAS) -> Any:
    """Run P256VERIFY (RIP-7212): output the word 1 for a valid signature, and nothing for any other input."""
    computation.consume_gas(gas, "P256VERIFY")
    if len(computation.msg.data) == P256_BYTES and p256_verify(computation.msg.data_as_bytes):
        computation._output = TRUE_WORD


def run_p256_osaka(computation: Any) -> None:
    """Run P256VERIFY at Osaka's gas cost (EIP-7951)."""
    run_p256(computation, P256_OSAKA_GAS)
