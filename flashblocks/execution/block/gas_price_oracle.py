"""The GasPriceOracle predeploy (0x4200…0F), which wallets query for fees, written in EVM assembly.

The contract quotes, for an unsigned transaction, the same L1 fee that blocks charge (`fees.l1_fee`). It therefore
contains a step-by-step port of `fastlz_size` to the EVM.
"""

from flashblocks.execution.block import fees
from flashblocks.execution.evm.assembler import assemble, dispatch, return_string, revert_with_reason, selector
from flashblocks.execution.primitives import fastlz

SIGNATURE_BYTES = 68

# Memory layout: a scratch word at 0, the variables, the FastLZ hash table (four bytes per entry), the transaction.
LENGTH = 0x20
POSITION = 0x40
ANCHOR = 0x60
SIZE = 0x80
MATCH_POSITION = 0xA0
TABLE = 0xC0
DATA = TABLE + 4 * (fastlz.HASH_MASK + 1) + 32

_FUNCTIONS = {
    "getL1Fee(bytes)": "l1_fee",
    "getL1FeeUpperBound(uint256)": "l1_fee_upper_bound",
    "getL1GasUsed(bytes)": "l1_gas_used",
    "getOperatorFee(uint256)": "operator_fee",
    "gasPrice()": "base_fee",
    "baseFee()": "base_fee",
    "decimals()": "decimals",
    "DECIMALS()": "decimals",
    "version()": "version",
    "isEcotone()": "return_true",
    "isFjord()": "return_true",
    "isIsthmus()": "return_true",
    "isJovian()": "is_jovian",
    "overhead()": "overhead",
    "scalar()": "scalar",
}
_L1_BLOCK_GETTERS = {
    "l1BaseFee()": "basefee()",
    "blobBaseFee()": "blobBaseFee()",
    "baseFeeScalar()": "baseFeeScalar()",
    "blobBaseFeeScalar()": "blobBaseFeeScalar()",
}


def gas_price_oracle_code() -> bytes:
    """Return GasPriceOracle 1.6.0 for a chain that starts at Isthmus. A DA footprint scalar in L1Block means Jovian."""
    getter_labels = {signature: f"getter{index}" for index, signature in enumerate(_L1_BLOCK_GETTERS)}
    source = [
        "callvalue @reject jumpi",
        dispatch(_FUNCTIONS | getter_labels),
        "reject: push0 push0 revert",
        "return_word: push0 mstore 32 push0 return ; (value)",
        "return_true: 1 @return_word jump",
        "decimals: 6 @return_word jump",
        "base_fee: basefee @return_word jump",
        f"version: {return_string('1.6.0')}",
        f"overhead: {revert_with_reason('GasPriceOracle: overhead() is deprecated')}",
        f"scalar: {revert_with_reason('GasPriceOracle: scalar() is deprecated')}",
    ]
    source += [
        f"{getter_labels[oracle_signature]}: {_call_l1_block(l1_block_signature, f'got{index}')} @return_word jump"
        for index, (oracle_signature, l1_block_signature) in enumerate(_L1_BLOCK_GETTERS.items())
    ]
    return assemble("\n".join([*source, _FEE_ASSEMBLY, _FASTLZ_ASSEMBLY]))


def _call_l1_block(signature: str, label: str) -> str:
    """Return assembly that calls an L1Block getter and pushes the result. `label` must be unique for each use."""
    return f"@{label} 0x{selector(signature).hex()} @l1_call jump {label}:"


_FEE_ASSEMBLY = f"""
    l1_call:                                ; (return address, selector) -> L1Block's result
        224 shl push0 mstore 32 push0 4 push0 0x{fees.L1_BLOCK.hex()} gas staticcall @l1_called jumpi push0 push0 revert
    l1_called:
        push0 mload swap1 jump

    is_jovian:
        {_call_l1_block("daFootprintGasScalar()", "footprint")} iszero iszero @return_word jump

    l1_fee:
        @l1_fee_size @compress jump
    l1_fee_size:                            ; (FastLZ size)
        @l1_fee_estimate swap1 @estimate jump
    l1_fee_estimate:                        ; (estimated size in millionths)
        {_call_l1_block("baseFeeScalar()", "scalar_of_base")} {_call_l1_block("basefee()", "base")} mul 16 mul
        {_call_l1_block("blobBaseFeeScalar()", "scalar_of_blobs")} {_call_l1_block("blobBaseFee()", "blobs")} mul add
        mul {fees.MILLION * fees.MILLION} swap1 div @return_word jump

    l1_fee_upper_bound:                     ; worst case: one extra byte per 255, plus 16
        4 calldataload {SIGNATURE_BYTES} add dup1 255 swap1 div add 16 add
        {SIGNATURE_BYTES} swap1 sub         ; l1_fee_size adds them back
        @l1_fee_size jump

    l1_gas_used:
        @l1_gas_used_size @compress jump
    l1_gas_used_size:
        @l1_gas_used_estimate swap1 @estimate jump
    l1_gas_used_estimate:
        16 mul {fees.MILLION} swap1 div @return_word jump

    estimate:                               ; (return address, FastLZ size) -> estimated size in millionths of a byte
        {SIGNATURE_BYTES} add {fees.L1_SIZE_COEFFICIENT} mul {fees.L1_SIZE_INTERCEPT} swap1 sub
        dup1 {fees.L1_SIZE_MINIMUM} gt @estimate_minimum jumpi swap1 jump
    estimate_minimum:
        pop {fees.L1_SIZE_MINIMUM} swap1 jump

    operator_fee:
        {_call_l1_block("operatorFeeScalar()", "operator_scalar")} 4 calldataload mul
        {_call_l1_block("daFootprintGasScalar()", "is_it_jovian")} @operator_fee_jovian jumpi
        {fees.OPERATOR_FEE_SCALAR_UNIT} swap1 div @operator_fee_constant jump
    operator_fee_jovian:
        {fees.OPERATOR_FEE_JOVIAN_FACTOR} mul
    operator_fee_constant:
        {_call_l1_block("operatorFeeConstant()", "operator_constant")} add @return_word jump
"""

_LITERAL_SIZE_ASSEMBLY = "dup1 31 add 5 shr add"  # size of unmatched bytes: one extra byte per run of 32

_FASTLZ_ASSEMBLY = f"""
    compress:                               ; (return address) -> FastLZ size of the call's bytes
        4 calldataload dup1 0xffffffff lt @reject jumpi
        4 add dup1 calldataload dup1 0xffffffff lt @reject jumpi    ; (return, offset of the length, length)
        dup2 32 add dup2 add calldatasize lt @reject jumpi
        dup1 {LENGTH} mstore
        swap1 32 add {DATA} calldatacopy
        2 {POSITION} mstore

    search:                                 ; find these three bytes within the previous {fastlz.WINDOW_BYTES}
        {POSITION} mload {fastlz.INPUT_MARGIN_BYTES + 1} add {LENGTH} mload gt iszero @rest jumpi
        @visited {POSITION} mload @visit jump
    visited:
        dup1 {MATCH_POSITION} mstore
        {DATA} add mload {POSITION} mload {DATA} add mload xor 232 shr @missed jumpi
        {MATCH_POSITION} mload {POSITION} mload sub {fastlz.WINDOW_BYTES} lt @missed jumpi
        {ANCHOR} mload {POSITION} mload sub {_LITERAL_SIZE_ASSEMBLY} {SIZE} mload add {SIZE} mstore
        push0
    extend:                                 ; (match length after three bytes), including the first mismatch
        {POSITION} mload 7 add dup2 add {LENGTH} mload gt iszero @matched jumpi
        dup1 {MATCH_POSITION} mload add {DATA + 3} add mload
        dup2 {POSITION} mload add {DATA + 3} add mload xor 248 shr
        swap1 1 add swap1 iszero @extend jumpi
    matched:
        1 dup2 sub dup1 {fastlz.MAX_MATCH_BYTES} swap1 mod 5 lt
        swap1 {fastlz.MAX_MATCH_BYTES} swap1 div 3 mul add 2 add {SIZE} mload add {SIZE} mstore
        {POSITION} mload add {POSITION} mstore
        @first_known {POSITION} mload @visit jump
    first_known:
        pop @second_known {POSITION} mload 1 add @visit jump
    second_known:
        pop {POSITION} mload 2 add dup1 {POSITION} mstore {ANCHOR} mstore @search jump
    missed:
        {POSITION} mload 1 add {POSITION} mstore @search jump
    rest:
        {ANCHOR} mload {LENGTH} mload sub {_LITERAL_SIZE_ASSEMBLY} {SIZE} mload add swap1 jump

    visit:                                  ; (return address, position) -> previous table entry for those bytes
        dup1 {DATA} add mload
        dup1 push0 byte dup2 1 byte 8 shl or swap1 2 byte 16 shl or
        {fastlz.HASH_MULTIPLIER} mul {fastlz.HASH_SHIFT} shr {fastlz.HASH_MASK} and 2 shl {TABLE} add
        dup1 mload dup1 32 shl 32 shr dup4 224 shl or dup3 mstore   ; (return, position, entry, old word)
        224 shr swap2 pop pop swap1 jump
"""
