"""The precompiled contracts of each fork: native implementations, OP's additions and limits, py-evm's for the rest.

py-evm is imported only for its own frames (`table`) and where a wheel is missing, as that takes a second.
"""

import hashlib
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from flashblocks.execution.chain_spec import Rules
from flashblocks.execution.errors import InvalidTransaction, OutOfTime
from flashblocks.execution.evm.modexp import OSAKA_LENGTH_BYTES_MAX, modexp, modexp_gas, modexp_lengths
from flashblocks.execution.evm.modular_power import load_libcrypto
from flashblocks.execution.evm.p256 import p256_verify
from flashblocks.execution.primitives.signature import CURVE_ORDER, recover_allowing_high_s
from flashblocks.execution.state.block_state import BlockState

Precompile = Callable[[Any], Any]
PrecompileTable = Mapping[bytes, Precompile]

ECRECOVER = 0x01
RIPEMD160 = 0x03
MODEXP = 0x05
BN254_ADD, BN254_MULTIPLY, BN254_PAIRING = 0x06, 0x07, 0x08
BLAKE2F = 0x09
BLS_G1_ADD, BLS_G1_MSM, BLS_G2_ADD, BLS_G2_MSM, BLS_PAIRING, BLS_MAP_G1, BLS_MAP_G2 = range(0x0B, 0x12)
POINT_EVALUATION = 0x0A
P256_VERIFY = 0x100

ECRECOVER_GAS = 3_000
BLS_G1_ADD_GAS, BLS_G1_MSM_GAS = 375, 12_000  # EIP-2537
BLS_G2_ADD_GAS, BLS_G2_MSM_GAS = 600, 22_500
BLS_MAP_G1_GAS, BLS_MAP_G2_GAS = 5_500, 23_800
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

# Input limits in bytes; a longer input fails and takes all gas (specs: exec-engine.md of each fork).
GRANITE_LIMITS_BYTES = {BN254_PAIRING: 112_687}
ISTHMUS_LIMITS_BYTES = {BLS_G1_MSM: 513_760, BLS_G2_MSM: 488_448, BLS_PAIRING: 235_008}
JOVIAN_LIMITS_BYTES = {BN254_PAIRING: 81_984, BLS_G1_MSM: 288_960, BLS_G2_MSM: 278_784, BLS_PAIRING: 156_672}
KARST_LIMITS_BYTES = {BN254_PAIRING: 57_600}
LAGOON_LIMITS_BYTES = {BLS_G1_MSM: 130_720, BLS_G2_MSM: 130_752, BLS_PAIRING: 130_560}

# Nothing can stop a precompile that runs. A call of more gas than this is begun only when there is time for it, at a
# speed that is a third below what was measured for the slowest input found.
LONG_CALL_GAS = 200_000
GAS_PER_S = {BLAKE2F: 50e6, BN254_PAIRING: 70e6, BLS_G1_MSM: 60e6, BLS_G2_MSM: 50e6, BLS_PAIRING: 50e6}
GAS_PER_S_DEFAULT = 100e6  # hashes and copies, at most what memory allows
# MODEXP by fork: before Osaka and since, when the same work costs more.
MODEXP_GAS_PER_S = {False: 15e6, True: 130e6}
MODEXP_GAS_PER_S_WITHOUT_OPENSSL = {False: 1.5e6, True: 20e6}

TRUE_WORD = bytes(31) + b"\1"
FALSE_WORD = bytes(32)


def address(number: int) -> bytes:
    """The address of a precompile."""
    return number.to_bytes(20, "big")


class PrecompileError(Exception):
    """The call fails and takes all its gas."""


class PrecompileOutOfGas(PrecompileError):
    """It cannot be paid, or its input is longer than the fork allows."""


def table(rules: Rules, native: bool = True) -> dict[bytes, Precompile]:
    """For frames of py-evm's, which this imports; without `native`, its own functions wherever it has one."""
    from eth.vm.forks.cancun.computation import CANCUN_PRECOMPILES
    from eth.vm.forks.prague.computation import PRAGUE_PRECOMPILES

    known = PRAGUE_PRECOMPILES if rules.isthmus else CANCUN_PRECOMPILES
    found = {int.from_bytes(where, "big"): run for where, run in known.items()}
    found |= {BLAKE2F: run_blake2f, **_py_evm_replacements(rules), **(_native_precompiles(rules) if native else {})}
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
    """Where py-evm has none, or is wrong, or may fail."""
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
    """Gas per second by address, for precompiles that one call can keep busy for long."""
    found = {address(number): gas_per_s for number, gas_per_s in GAS_PER_S.items()}
    found[address(MODEXP)] = (MODEXP_GAS_PER_S if load_libcrypto() else MODEXP_GAS_PER_S_WITHOUT_OPENSSL)[osaka]
    return found


class PrecompileCall:
    """As much of a frame as a precompile needs: called by who has no frames of py-evm's."""

    def __init__(self, state: BlockState, number: int, gas: int, data: memoryview) -> None:
        self.state, self.number, self.gas_left, self.data = state, number, gas, data
        self.output = b""

    @property
    def msg(self) -> "PrecompileCall":
        """What py-evm asks for its input. No attribute: that would be a circle, which only the collector frees."""
        return self

    @property
    def data_as_bytes(self) -> bytes:
        """py-evm's name for the input as bytes."""
        return bytes(self.data)

    def consume_gas(self, amount: int, reason: str = "") -> None:
        """Charge gas before the work, which is begun only when there is time for it."""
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
    """What the engine has not itself."""
    slow = {number: _lazy_py_evm_precompile(number) for number in (BN254_MULTIPLY, BN254_PAIRING, POINT_EVALUATION)}
    if rules.isthmus:
        slow |= {number: _lazy_py_evm_precompile(number) for number in range(BLS_G1_ADD, BLS_MAP_G2 + 1)}
    return _with_input_limits({**slow, **_py_evm_replacements(rules), **_native_precompiles(rules)}, rules)


def _lazy_py_evm_precompile(number: int) -> Precompile:
    """py-evm's own, imported when it is first called."""

    def precompile(computation: Any) -> None:
        from eth.exceptions import OutOfGas, VMError
        from eth.vm.forks.prague.computation import PRAGUE_PRECOMPILES

        try:
            PRAGUE_PRECOMPILES[address(number)](computation)
        except VMError as error:
            raise (PrecompileOutOfGas if isinstance(error, OutOfGas) else PrecompileError)(str(error)) from error

    return precompile


def run_without_frame(state: BlockState, number: int, gas: int, data: memoryview) -> PrecompileCall | None:
    """Run a precompile of the state's rules on lent memory; None where it fails and takes all gas. Raises OutOfTime."""
    call = PrecompileCall(state, number, gas, data)
    try:
        _host_precompiles(state.environment.rules)[number](call)
    except PrecompileError:
        return None
    return call


def check_deadline(state: BlockState, precompile: bytes, gas: int) -> None:
    """Raise OutOfTime where a long call would not be done before the caller's deadline: nothing can stop it."""
    if gas <= LONG_CALL_GAS or state.deadline is None or state.clock is None:
        return
    speed = gas_throughput(state.environment.rules.osaka).get(precompile, GAS_PER_S_DEFAULT)
    if state.clock() + gas / speed >= state.deadline:
        raise OutOfTime("no time for a long precompile call")


def _native_precompiles(rules: Rules) -> dict[int, Precompile]:
    """What the installed wheels can do faster; else py-evm's own stays."""
    found: dict[int, Precompile] = {ECRECOVER: run_ecrecover, **_bn254()}
    try:
        from flashblocks.execution.evm import bls12_381
    except ImportError:
        return found
    found[POINT_EVALUATION] = _point_evaluation(bls12_381)
    if rules.isthmus:
        found.update(_bls12(bls12_381))
    return found


def _point_evaluation(curve: Any) -> Precompile:
    """py-evm's loads the whole trusted setup in every call, a second for 50,000 gas; this one needs a point of it."""
    output = FIELD_ELEMENTS_PER_BLOB.to_bytes(32, "big") + curve.ORDER.to_bytes(32, "big")

    def point_evaluation(computation: Any) -> None:
        computation.consume_gas(POINT_EVALUATION_GAS, "point evaluation")
        data = computation.msg.data
        if len(data) != POINT_EVALUATION_BYTES:
            raise PrecompileError("invalid input length")
        versioned, z, y, commitment, proof = data[:32], data[32:64], data[64:96], data[96:144], data[144:]
        if versioned != b"\1" + hashlib.sha256(commitment).digest()[1:]:
            raise PrecompileError("mismatched versioned hash")
        if not run_curve_operation(lambda _: curve.kzg_proof_holds(commitment, z, y, proof), data):
            raise PrecompileError("error verifying kzg proof")
        computation._output = output

    return point_evaluation


@cache
def bn254_library() -> Any:
    """The native curve, loaded on first use (0.1 s, 20 MB, which most processes never need); None without the wheel."""
    try:
        from flashblocks.execution.evm import bn254
    except ImportError:
        return None
    return bn254


def warm_up() -> None:
    """Load now what would otherwise be loaded inside a block."""
    bn254_library()


def _bn254() -> dict[int, Precompile]:
    pure = {number: _lazy_py_evm_precompile(number) for number in (BN254_ADD, BN254_MULTIPLY, BN254_PAIRING)}

    def add(computation: Any) -> None:
        curve = bn254_library()
        if curve is None:
            pure[BN254_ADD](computation)
            return
        computation.consume_gas(BN254_ADD_GAS, "ecAdd")
        computation._output = run_curve_operation(curve.add, padded_input(computation, 128))

    def multiply(computation: Any) -> None:
        curve = bn254_library()
        if curve is None:
            pure[BN254_MULTIPLY](computation)
            return
        computation.consume_gas(BN254_MULTIPLY_GAS, "ecMul")
        computation._output = run_curve_operation(curve.multiply, padded_input(computation, 96))

    def pairing(computation: Any) -> None:
        curve = bn254_library()
        if curve is None:
            pure[BN254_PAIRING](computation)
            return
        data = computation.msg.data
        pairs, rest = divmod(len(data), curve.PAIR_BYTES)
        computation.consume_gas(BN254_PAIRING_GAS + BN254_PAIRING_PAIR_GAS * pairs, "ecPairing")
        if rest:
            raise PrecompileError("ecPairing: input is not whole pairs")
        computation._output = TRUE_WORD if run_curve_operation(curve.pairing_is_one, bytes(data)) else FALSE_WORD

    return {BN254_ADD: add, BN254_MULTIPLY: multiply, BN254_PAIRING: pairing}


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
                raise PrecompileError("input is not whole pairs")
            discount = discounts[min(pairs, len(discounts)) - 1]
            computation.consume_gas(pairs * gas * discount // 1_000, "BLS12-381 MSM")
            computation._output = run_curve_operation(run, computation.msg.data_as_bytes)

        return precompile

    def pairing(computation: Any) -> None:
        pairs, rest = divmod(len(computation.msg.data), curve.PAIRING_BYTES)
        if rest or not pairs:
            raise PrecompileError("input is not whole pairs")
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
    """Run curve arithmetic; input that is not a point fails the call."""
    try:
        return run(data)
    except ValueError as error:
        raise PrecompileError(str(error)) from error


def padded_input(computation: Any, size: int) -> bytes:
    """The beginning of the input, zeros where it ends before."""
    return bytes(computation.msg.data[:size]).ljust(size, b"\0")


def run_blake2f(computation: Any) -> None:
    """BLAKE2F (EIP-152): py-evm's, which finds its wheel itself, but copies the input before it looks at its size."""
    if len(computation.msg.data) != BLAKE2F_BYTES:
        raise PrecompileError("blake2f: input must be 213 bytes")
    _lazy_py_evm_precompile(BLAKE2F)(computation)


def with_input_limit(run: Precompile, limit_bytes: int) -> Precompile:
    """The same precompile, failing for an input above `limit_bytes`."""

    def run_limited(computation: Any) -> Any:
        if len(computation.msg.data) > limit_bytes:
            raise PrecompileOutOfGas(f"precompile input above {limit_bytes} bytes")
        return run(computation)

    return run_limited


def run_ecrecover(computation: Any) -> None:
    """ECRECOVER: the signer's address as a word, nothing where the signature is none."""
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
    """MODEXP (EIP-198, 2565)."""
    data = computation.msg.data
    computation.consume_gas(modexp_gas(data), "modexp")
    computation._output = modexp(data)


def run_modexp_osaka(computation: Any) -> None:
    """MODEXP since Osaka (EIP-7823, 7883): too long an input fails, whatever else is in it."""
    data = computation.msg.data
    if max(modexp_lengths(data)) > OSAKA_LENGTH_BYTES_MAX:
        raise PrecompileOutOfGas(f"modexp: a length above {OSAKA_LENGTH_BYTES_MAX} bytes")
    computation.consume_gas(modexp_gas(data, osaka=True), "modexp")
    computation._output = modexp(data)


def _ripemd160(data: bytes) -> bytes:
    """OpenSSL 3 may be built without RIPEMD-160; py-evm brings pycryptodome, which has it."""
    try:
        return hashlib.new("ripemd160", data).digest()
    except ValueError:
        from Crypto.Hash import RIPEMD160 as module

        return module.new(data).digest()


def run_ripemd160(computation: Any) -> None:
    """RIPEMD160, as a word."""
    words = (len(computation.msg.data) + 31) // 32
    computation.consume_gas(RIPEMD160_GAS + RIPEMD160_WORD_GAS * words, "ripemd160")
    computation._output = bytes(12) + _ripemd160(computation.msg.data_as_bytes)


def run_p256(computation: Any, gas: int = P256_GAS) -> Any:
    """P256VERIFY (RIP-7212): a word of 1 for a valid signature, nothing for any other input."""
    computation.consume_gas(gas, "P256VERIFY")
    if len(computation.msg.data) == P256_BYTES and p256_verify(computation.msg.data_as_bytes):
        computation._output = TRUE_WORD


def run_p256_osaka(computation: Any) -> None:
    """P256VERIFY at Osaka's price (EIP-7951)."""
    run_p256(computation, P256_OSAKA_GAS)
