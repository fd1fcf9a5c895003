"""Preinstalls: contracts outside the protocol that tools expect at fixed addresses on every OP chain.

Multicall3 and Create2Deployer are written here in EVM assembly to match the originals' interfaces. The deployment proxy
uses the original bytecode, because Foundry checks its code hash before using it.
"""

from flashblocks.execution.evm.assembler import assemble, dispatch, revert_with_reason

DEPLOYMENT_PROXY = bytes.fromhex("4e59b44847b379578588920ca78fbf26c0b4956c")
SAFE_SINGLETON_FACTORY = bytes.fromhex("914d7fec6aac8cd542e72bca78b30650d45643d7")
DEPLOYMENT_PROXY_CODE = bytes.fromhex(
    "7fffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffe0"
    "3601600081602082378035828234f58015156039578182fd5b8082525050506014600cf3"
)
"""Takes a salt and initcode, and returns the new address as 20 bytes. Both addresses above have this code."""

MULTICALL = bytes.fromhex("ca11bde05977b3631167028862be2a173976ca11")
CREATE2_DEPLOYER = bytes.fromhex("13b0d85ccb8bf860b6b79af3029fca081ae9bef2")


def preinstalls() -> dict[bytes, bytes]:
    """Return the bytecode of each preinstall, by address."""
    return {
        DEPLOYMENT_PROXY: DEPLOYMENT_PROXY_CODE,
        SAFE_SINGLETON_FACTORY: DEPLOYMENT_PROXY_CODE,
        MULTICALL: multicall_code(),
        CREATE2_DEPLOYER: create2_deployer_code(),
    }


_MULTICALL_BATCHES = {
    "aggregate((address,bytes)[])": "aggregate",
    "tryAggregate(bool,(address,bytes)[])": "try_aggregate",
    "tryBlockAndAggregate(bool,(address,bytes)[])": "try_block_and_aggregate",
    "blockAndAggregate((address,bytes)[])": "block_and_aggregate",
    "aggregate3((address,bool,bytes)[])": "aggregate3",
    "aggregate3Value((address,bool,uint256,bytes)[])": "aggregate3_value",
}
_MULTICALL_GETTERS = {
    "getBlockNumber()": "number",
    "getCurrentBlockTimestamp()": "timestamp",
    "getBasefee()": "basefee",
    "getChainId()": "chainid",
    "getCurrentBlockCoinbase()": "coinbase",
    "getCurrentBlockDifficulty()": "prevrandao",
    "getCurrentBlockGasLimit()": "gaslimit",
    "getBlockHash(uint256)": "4 calldataload blockhash",
    "getLastBlockHash()": "1 number sub blockhash",
    "getEthBalance(address)": "4 calldataload 96 shl 96 shr balance",
}

# Multicall3's memory holds variables, then the output. CALLS is the calldata position of the calls' offsets, OFFSETS
# the output position of the results' offsets, and END the position of the next result. A call is (address,
# [allowFailure, [value,]] bytes); BYTES is the position of the bytes' offset within that tuple. MAY_FAIL applies to
# calls without their own allowFailure flag.
_CALLS, _COUNT, _INDEX, _OFFSETS, _END, _BYTES, _MAY_FAIL, _ONLY_BYTES, _SPENT, _CALL = range(0, 320, 32)
_OUTPUT_OFFSET = 320


def multicall_code() -> bytes:
    """Return the bytecode of Multicall3, which batches calls and returns each one's status and output."""
    getters = {signature: f"get{index}" for index, signature in enumerate(_MULTICALL_GETTERS)}
    getter_bodies = [
        f"get{index}: callvalue @reject jumpi {value} push0 mstore 32 push0 return"
        for index, value in enumerate(_MULTICALL_GETTERS.values())
    ]
    return assemble(
        f"""
        {dispatch(_MULTICALL_BATCHES | getters)}
        reject: push0 push0 revert
        {" ".join(getter_bodies)}

        aggregate:                          ; -> (block number, bytes[])
            1 {_ONLY_BYTES} mstore
            number {_OUTPUT_OFFSET} mstore 64 {_OUTPUT_OFFSET + 32} mstore {_OUTPUT_OFFSET + 64} 4 32 @begin jump
        try_aggregate:                      ; -> (bool, bytes)[]
            4 calldataload iszero {_MAY_FAIL} mstore
            32 {_OUTPUT_OFFSET} mstore {_OUTPUT_OFFSET + 32} 36 32 @begin jump
        try_block_and_aggregate:            ; -> (block number, block hash, (bool, bytes)[])
            4 calldataload iszero {_MAY_FAIL} mstore 36 @with_block jump
        block_and_aggregate:
            4
        with_block:                         ; the current block's hash is unknown, so it is zero
            number {_OUTPUT_OFFSET} mstore 96 {_OUTPUT_OFFSET + 64} mstore {_OUTPUT_OFFSET + 96} swap1 32 @begin jump
        aggregate3:                         ; -> (bool, bytes)[]
            32 {_OUTPUT_OFFSET} mstore {_OUTPUT_OFFSET + 32} 4 64 @begin jump
        aggregate3_value:
            32 {_OUTPUT_OFFSET} mstore {_OUTPUT_OFFSET + 32} 4 96

        begin:                              ; (results position, position of the calls' offset, BYTES)
            {_BYTES} mstore
            calldataload 4 add dup1 calldataload dup1 0xffffffff lt @reject jumpi
            dup1 {_COUNT} mstore
            swap1 32 add {_CALLS} mstore    ; (results position, count)
            dup1 dup3 mstore
            5 shl swap1 32 add dup1 {_OFFSETS} mstore add {_END} mstore

        next:
            {_COUNT} mload {_INDEX} mload lt iszero @done jumpi
            {_INDEX} mload 5 shl {_CALLS} mload add calldataload {_CALLS} mload add {_CALL} mstore
            {_OFFSETS} mload {_END} mload sub {_INDEX} mload 5 shl {_OFFSETS} mload add mstore
            push0 push0                     ; the output is copied later
            {_CALL} mload dup1 {_BYTES} mload add calldataload add      ; the call's bytes: length, then data
            dup1 calldataload dup1 swap2 32 add {_END} mload calldatacopy
            {_END} mload
            push0 {_BYTES} mload 96 eq iszero @without_value jumpi
            pop {_CALL} mload 64 add calldataload
            dup1 {_SPENT} mload add dup1 {_SPENT} mload gt @reject jumpi {_SPENT} mstore
        without_value:
            {_CALL} mload calldataload 96 shl 96 shr gas call
            dup1 @succeeded jumpi
            {_BYTES} mload 32 eq @global_flag jumpi
            {_CALL} mload 32 add calldataload @succeeded jumpi @failed jump
        global_flag:
            {_MAY_FAIL} mload @succeeded jumpi
        failed:
            {revert_with_reason("Multicall3: call failed")}
        succeeded:                          ; (success)
            {_END} mload mstore {_ONLY_BYTES} mload @bytes jumpi
            64 {_END} mload 32 add mstore {_END} mload 64 add {_END} mstore
        bytes:
            returndatasize {_END} mload mstore
            returndatasize push0 {_END} mload 32 add returndatacopy
            push0 {_END} mload 32 add returndatasize add mstore         ; the padding
            31 returndatasize add 5 shr 5 shl 32 add {_END} mload add {_END} mstore
            {_INDEX} mload 1 add {_INDEX} mstore @next jump

        done:
            {_BYTES} mload 96 eq iszero @all_spent jumpi
            {_SPENT} mload callvalue eq @all_spent jumpi
            {revert_with_reason("Multicall3: value mismatch")}
        all_spent:
            {_OUTPUT_OFFSET} {_END} mload sub {_OUTPUT_OFFSET} return
        """
    )


def create2_deployer_code() -> bytes:
    """Return the bytecode of Create2Deployer, which deploys with CREATE2 and computes such addresses."""
    functions = {
        "deploy(uint256,bytes32,bytes)": "deploy",
        "computeAddress(bytes32,bytes32)": "own",
        "computeAddressWithDeployer(bytes32,bytes32,address)": "other_deployer",
    }
    return assemble(
        f"""
        calldatasize iszero @receive jumpi
        callvalue @reject jumpi
        {dispatch(functions)}
        reject: push0 push0 revert
        receive: stop                          ; accept ether for constructors

        deploy:
            68 calldataload 4 add dup1 calldataload dup1 iszero @empty jumpi        ; (offset of the length, length)
            dup1 0xffffffff lt @reject jumpi
            dup1 swap2 32 add push0 calldatacopy
            36 calldataload swap1 push0 4 calldataload create2 iszero @failed jumpi stop
        empty: {revert_with_reason("Create2: bytecode length is zero")}
        failed: {revert_with_reason("Create2: Failed on deploy")}

        own:
            address @compute jump
        other_deployer:
            68 calldataload
        compute:                            ; keccak(0xff, deployer, salt, code hash)
            96 shl 1 mstore 0xff push0 mstore8
            4 calldataload 21 mstore 36 calldataload 53 mstore
            85 push0 keccak256 96 shl 96 shr push0 mstore 32 push0 return
        """
    )
