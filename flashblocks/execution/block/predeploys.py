"""The L1Block and L2ToL1MessagePasser predeploys, written in EVM assembly to match OP's interfaces.

Only the behaviour that the protocol and its clients rely on is implemented, without the originals' upgrade proxies.
"""

from flashblocks.execution.evm.assembler import assemble, dispatch, return_string, selector
from flashblocks.execution.primitives.keccak import keccak256

DEPOSITOR = bytes.fromhex("deaddeaddeaddeaddeaddeaddeaddeaddead0001")

NOT_DEPOSITOR = selector("NotDepositor()")

# L1Block's view functions: name → (storage slot, bits to shift right, bits wide).
L1_BLOCK_GETTERS = {
    "number()": (0, 0, 64),
    "timestamp()": (0, 64, 64),
    "basefee()": (1, 0, 256),
    "hash()": (2, 0, 256),
    "sequenceNumber()": (3, 0, 64),
    "blobBaseFeeScalar()": (3, 64, 32),
    "baseFeeScalar()": (3, 96, 32),
    "batcherHash()": (4, 0, 256),
    "l1FeeOverhead()": (5, 0, 256),
    "l1FeeScalar()": (6, 0, 256),
    "blobBaseFee()": (7, 0, 256),
    "operatorFeeConstant()": (8, 0, 64),
    "operatorFeeScalar()": (8, 64, 32),
    "daFootprintGasScalar()": (8, 96, 16),
}

# L1Block's constant functions: name → (label, source). The gas token is always ether.
_L1_BLOCK_CONSTANTS = {
    "DEPOSITOR_ACCOUNT()": ("depositor", f"0x{DEPOSITOR.hex()} push0 mstore 32 push0 return"),
    "isCustomGasToken()": ("custom_gas_token", "32 push0 return"),
    "gasPayingToken()": ("gas_token", f"0x{'ee' * 20} push0 mstore 18 32 mstore 64 push0 return"),
    "gasPayingTokenName()": ("gas_token_name", return_string("Ether")),
    "gasPayingTokenSymbol()": ("gas_token_symbol", return_string("ETH")),
}

# The attributes' calldata is packed after the selector: basefeeScalar u32, blobBaseFeeScalar u32, sequenceNumber u64,
# timestamp u64, number u64, basefee, blobBaseFee, hash, batcherHash, then (Isthmus) operatorFeeScalar u32 and
# operatorFeeConstant u64, then (Jovian) daFootprintGasScalar u16.


def l1_block_code() -> bytes:
    """Return the bytecode of L1Block, which the L1-attributes deposit writes (storage layout of L1Block.json)."""
    functions = {
        "setL1BlockValuesIsthmus()": "isthmus",
        "setL1BlockValuesJovian()": "jovian",
        "setL1BlockValuesEcotone()": "ecotone",
        **{signature: f"get{index}" for index, signature in enumerate(L1_BLOCK_GETTERS)},
        **{signature: label for signature, (label, _) in _L1_BLOCK_CONSTANTS.items()},
    }
    source = [dispatch(functions), "push0 push0 revert"]
    source += [f"{label}: {body}" for label, body in _L1_BLOCK_CONSTANTS.values()]
    for index, (slot, shift, width) in enumerate(L1_BLOCK_GETTERS.values()):
        mask = "" if width == 256 else f"0x{'ff' * (width // 8)} and"
        source.append(f"get{index}: {slot} sload {shift} shr {mask} push0 mstore 32 push0 return")
    operator = "164 calldataload 160 shr"  # calldata[164:176]: operatorFeeScalar ++ operatorFeeConstant
    footprint = "176 calldataload 240 shr 96 shl"  # calldata[176:178]: daFootprintGasScalar, to bit 96
    source.append(f"jovian: {require_depositor('jovian')} {operator} {footprint} or 8 sstore @common jump")
    source.append(f"isthmus: {require_depositor('isthmus')} {operator} 8 sstore @common jump")
    source.append(f"ecotone: {require_depositor('ecotone')} @common jump")
    source.append(
        """
        common:
            4 calldataload 128 shr 3 sstore      ; scalars and sequence number
            20 calldataload 128 shr push0 sstore ; timestamp and number
            36 calldataload 1 sstore             ; base fee
            68 calldataload 7 sstore             ; blob base fee
            100 calldataload 2 sstore            ; hash
            132 calldataload 4 sstore            ; batcher hash
            stop
        """
    )
    return assemble("\n".join(source))


def require_depositor(label: str) -> str:
    """Return assembly that reverts unless the caller is the depositor account. `label` must be unique per use."""
    allowed = f"{label}_allowed"
    revert = f"0x{NOT_DEPOSITOR.hex()} 224 shl push0 mstore 4 push0 revert"
    return f"caller 0x{DEPOSITOR.hex()} eq @{allowed} jumpi {revert} {allowed}:"


MESSAGE_PASSED_TOPIC = keccak256(b"MessagePassed(uint256,address,address,uint256,uint256,bytes,bytes32)")
BURNT_TOPIC = keccak256(b"WithdrawerBalanceBurnt(uint256)")
RECEIVE_GAS_LIMIT = 100_000

SENT_MESSAGES_SLOT = 0
MESSAGE_NONCE_SLOT = 1


def message_passer_code() -> bytes:
    """Return the bytecode of L2ToL1MessagePasser, which records withdrawals.

    Every header since Isthmus carries its storage root. sentMessages (mapping, slot 0) and msgNonce (slot 1) use the
    original's slots, so the same proofs apply. As in the original, a plain ether transfer is a withdrawal to the sender
    with 100,000 gas.
    """
    functions = {
        "initiateWithdrawal(address,uint256,bytes)": "initiate",
        "messageNonce()": "nonce",
        "sentMessages(bytes32)": "sent",
        "MESSAGE_VERSION()": "version",
        "burn()": "burn",
    }
    # Memory: the ABI encoding (nonce, sender, target, value, gas limit, 0xc0, data length, data) is hashed; then the
    # event's (value, gas limit, 0x80, hash, data length, data) is laid over its tail, from 0x40 on.
    return assemble(
        f"""
        calldatasize iszero @receive jumpi
        {dispatch(functions)}
        push0 push0 revert

        version:
            1 push0 mstore 32 push0 return

        burn:                       ; send to initcode that self-destructs: 0x30ff is ADDRESS SELFDESTRUCT
            selfbalance 0x30ff push0 mstore 2 30 dup3 create pop
            0x{BURNT_TOPIC.hex()} push0 push0 log2 stop

        nonce:
            @nonce_returned @versioned_nonce jump
        nonce_returned:
            push0 mstore 32 push0 return

        sent:
            4 calldataload push0 mstore {SENT_MESSAGES_SLOT} 32 mstore 64 push0 keccak256 sload
            push0 mstore 32 push0 return

        versioned_nonce:            ; (return address) -> nonce with version 1 in its two highest bytes
            {MESSAGE_NONCE_SLOT} sload 1 240 shl or swap1 jump

        receive:
            caller 64 mstore {RECEIVE_GAS_LIMIT} 128 mstore push0 192 mstore
            push0                   ; padded data length
            @record jump

        initiate:
            4 calldataload 0x{"ff" * 20} and 64 mstore
            36 calldataload 128 mstore
            68 calldataload 4 add   ; offset of the data's length
            dup1 calldataload       ; (at, length)
            dup1 0xffffffff lt @bad jumpi
            dup1 192 mstore
            dup2 32 add dup2 add calldatasize lt @bad jumpi   ; data beyond the calldata
            dup1 dup3 32 add 224 calldatacopy                 ; copy length bytes to 0xe0
            swap1 pop
            31 add 0xffffffe0 and                             ; padded length
            @record jump
        bad:
            push0 push0 revert

        record:                     ; (padded length)
            @have_nonce @versioned_nonce jump
        have_nonce:                 ; (padded, nonce)
            dup1 push0 mstore
            caller 32 mstore
            callvalue 96 mstore
            192 160 mstore
            dup2 224 add push0 keccak256          ; (padded, nonce, hash)
            64 mload swap1                        ; (padded, nonce, target, hash)
            dup1 push0 mstore {SENT_MESSAGES_SLOT} 32 mstore
            1 64 push0 keccak256 sstore           ; sentMessages[hash] = true
            128 mload                             ; (padded, nonce, target, hash, gas limit)
            callvalue 64 mstore
            96 mstore
            128 128 mstore
            160 mstore                            ; (padded, nonce, target)
            swap1 caller swap1                    ; (padded, target, caller, nonce)
            0x{MESSAGE_PASSED_TOPIC.hex()}        ; (padded, target, caller, nonce, topic)
            dup5 160 add 64                       ; (…, size, at)
            log4
            pop
            {MESSAGE_NONCE_SLOT} sload 1 add {MESSAGE_NONCE_SLOT} sstore
            stop
        """
    )
