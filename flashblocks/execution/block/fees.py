"""Fee formulas: base fee, L1 data fee, operator fee and DA footprint (OP Stack specs, exec-engine.md)."""

from functools import lru_cache

import msgspec

from flashblocks.execution.chain_spec import ChainSpec, Rules
from flashblocks.execution.errors import InvalidAttributes, InvalidBlock
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.state.journal import Journal


def predeploy_address(number: int) -> bytes:
    """Return the predeploy address 0x4200…00NN."""
    return b"\x42" + number.to_bytes(19, "big")


WETH = predeploy_address(0x06)
GAS_PRICE_ORACLE = predeploy_address(0x0F)
SEQUENCER_FEE_VAULT = predeploy_address(0x11)
L1_BLOCK = predeploy_address(0x15)
MESSAGE_PASSER = predeploy_address(0x16)
BASE_FEE_VAULT = predeploy_address(0x19)
L1_FEE_VAULT = predeploy_address(0x1A)
OPERATOR_FEE_VAULT = predeploy_address(0x1B)

# Fjord: estimated L1 size = max(100 bytes, 0.8365 * fastlz − 42.5856), here in millionths of a byte.
L1_SIZE_INTERCEPT = 42_585_600
L1_SIZE_COEFFICIENT = 836_500
L1_SIZE_MINIMUM = 100_000_000
MILLION = 10**6
L1_GAS_CACHE_ENTRIES = 1_024
GAS_ZERO_BYTE = 4
GAS_NONZERO_BYTE = 16

OPERATOR_FEE_SCALAR_UNIT = 10**6  # Isthmus
OPERATOR_FEE_JOVIAN_FACTOR = 100
DA_FOOTPRINT_GAS_SCALAR_DEFAULT = 400

HOLOCENE_EXTRA_DATA_BYTES = 9
JOVIAN_EXTRA_DATA_BYTES = 17


class L1Parameters(msgspec.Struct, frozen=True):
    """Fee parameters in the L1Block predeploy after the block's first transaction. Fees are in wei per L1 gas."""

    base_fee: int
    blob_base_fee: int
    base_fee_scalar: int
    blob_base_fee_scalar: int
    operator_fee_scalar: int
    operator_fee_constant: int
    da_footprint_gas_scalar: int  # gas per byte; 0 before Jovian


def read_l1_parameters(state: Journal, rules: Rules) -> L1Parameters:
    """Read the L1Block predeploy (its storage layout: L1Block.json of contracts-bedrock)."""
    scalars = state.get_storage(L1_BLOCK, 3)
    operator = state.get_storage(L1_BLOCK, 8) if rules.isthmus else 0
    footprint = 0
    if rules.jovian:
        footprint = (operator >> 96) & 0xFFFF or DA_FOOTPRINT_GAS_SCALAR_DEFAULT
    return L1Parameters(
        base_fee=state.get_storage(L1_BLOCK, 1),
        blob_base_fee=state.get_storage(L1_BLOCK, 7),
        base_fee_scalar=(scalars >> 96) & 0xFFFFFFFF,
        blob_base_fee_scalar=(scalars >> 64) & 0xFFFFFFFF,
        operator_fee_scalar=(operator >> 64) & 0xFFFFFFFF,
        operator_fee_constant=operator & 0xFFFFFFFFFFFFFFFF,
        da_footprint_gas_scalar=footprint,
    )


def estimated_l1_size(fastlz_size: int) -> int:
    """Return Fjord's estimate of a transaction's size in an L1 batch, in millionths of a byte."""
    size = L1_SIZE_COEFFICIENT * fastlz_size - L1_SIZE_INTERCEPT
    return size if size > L1_SIZE_MINIMUM else L1_SIZE_MINIMUM


@lru_cache(L1_GAS_CACHE_ENTRIES)
def l1_gas_used(fastlz_size: int) -> int:
    """Return the receipt's l1GasUsed: the estimated L1 size at 16 gas per byte."""
    return estimated_l1_size(fastlz_size) * 16 // MILLION


def l1_fee(fastlz_size: int, parameters: L1Parameters) -> int:
    """Return the L1 data fee of a transaction in wei, by the Fjord formula."""
    return estimated_l1_size(fastlz_size) * _l1_price(parameters) // (MILLION * MILLION)


def _l1_price(parameters: L1Parameters) -> int:
    """Return the L1 price of one calldata byte, in millionths of a wei."""
    calldata = 16 * parameters.base_fee_scalar * parameters.base_fee
    return calldata + parameters.blob_base_fee_scalar * parameters.blob_base_fee


def calldata_gas(raw: bytes) -> int:
    """Return the L1 calldata gas of a transaction's bytes, which was the size measure before Fjord."""
    zeros = raw.count(0)
    return GAS_ZERO_BYTE * zeros + GAS_NONZERO_BYTE * (len(raw) - zeros)


def ecotone_l1_fee(raw: bytes, parameters: L1Parameters) -> int:
    """Return the L1 data fee of a transaction in wei, by the Ecotone formula (before Fjord)."""
    return calldata_gas(raw) * _l1_price(parameters) // (16 * MILLION)


def operator_fee(gas: int, parameters: L1Parameters, rules: Rules) -> int:
    """Return the operator fee for `gas`, in wei. The scalar counts in millionths in Isthmus, hundreds in Jovian."""
    if not rules.isthmus:
        return 0
    if rules.jovian:
        scaled = gas * parameters.operator_fee_scalar * OPERATOR_FEE_JOVIAN_FACTOR
    else:
        scaled = gas * parameters.operator_fee_scalar // OPERATOR_FEE_SCALAR_UNIT
    return scaled + parameters.operator_fee_constant


def da_footprint(fastlz_size: int, parameters: L1Parameters) -> int:
    """Return the gas that a transaction's data uses of the block's DA footprint limit; 0 before Jovian."""
    return estimated_l1_size(fastlz_size) // MILLION * parameters.da_footprint_gas_scalar


def next_base_fee(spec: ChainSpec, parent: Header) -> int:
    """Return the base fee of the block after `parent`, in wei (EIP-1559, Holocene parameters, Jovian minimum)."""
    denominator, elasticity, minimum = decode_extra_data(spec, parent)
    target = parent.gas_limit // elasticity
    metered = parent.gas_used
    if spec.is_jovian(parent.timestamp):
        metered = max(metered, parent.blob_gas_used)
    fee = parent.base_fee_per_gas
    if metered > target:
        fee += max(fee * (metered - target) // target // denominator, 1)
    elif metered < target:
        fee = max(fee - fee * (target - metered) // target // denominator, 0)
    return max(fee, minimum)


def decode_extra_data(spec: ChainSpec, header: Header) -> tuple[int, int, int]:
    """Return (EIP-1559 denominator, elasticity, minimum base fee in wei) from a header's extra data.

    Before Holocene the extra data is empty and the chain's constants apply.

    Raises:
        InvalidBlock: If the extra data is malformed for the header's fork.
    """
    extra = header.extra_data
    if not spec.is_holocene(header.timestamp):
        if extra:
            raise InvalidBlock(f"extra data 0x{extra.hex()} must be empty before Holocene")
        return spec.eip1559_denominator, spec.eip1559_elasticity, 0
    jovian = spec.is_jovian(header.timestamp)
    size = JOVIAN_EXTRA_DATA_BYTES if jovian else HOLOCENE_EXTRA_DATA_BYTES
    if len(extra) != size or extra[0] != int(jovian):
        raise InvalidBlock(f"extra data 0x{extra.hex()} does not encode this fork's EIP-1559 parameters")
    denominator = int.from_bytes(extra[1:5], "big")
    elasticity = int.from_bytes(extra[5:9], "big")
    if not denominator or not elasticity:
        raise InvalidBlock("extra data has a zero EIP-1559 denominator or elasticity")
    return denominator, elasticity, int.from_bytes(extra[9:], "big")


def encode_extra_data(spec: ChainSpec, timestamp: int, eip1559_params: bytes, min_base_fee: int | None) -> bytes:
    """Encode a header's extra data from payload attributes. All-zero parameters select the chain's constants.

    Raises:
        InvalidAttributes: If the parameters are malformed or do not match the fork at `timestamp`.
    """
    if not spec.is_holocene(timestamp):
        if any(eip1559_params) or min_base_fee is not None:
            raise InvalidAttributes("eip1559Params and minBaseFee are not allowed before Holocene")
        return b""
    if len(eip1559_params) != 8:
        raise InvalidAttributes("eip1559Params must be 8 bytes since Holocene")
    denominator = int.from_bytes(eip1559_params[:4], "big")
    elasticity = int.from_bytes(eip1559_params[4:], "big")
    if denominator == 0 and elasticity == 0:
        denominator = spec.eip1559_denominator
        elasticity = spec.eip1559_elasticity
    elif denominator == 0 or elasticity == 0:
        raise InvalidAttributes("eip1559Params: denominator and elasticity must both be zero or both be non-zero")
    extra = denominator.to_bytes(4, "big") + elasticity.to_bytes(4, "big")
    if not spec.is_jovian(timestamp):
        if min_base_fee is not None:
            raise InvalidAttributes("minBaseFee is not allowed before Jovian")
        return b"\0" + extra
    if min_base_fee is None:
        raise InvalidAttributes("minBaseFee is required since Jovian")
    return b"\1" + extra + min_base_fee.to_bytes(8, "big")
