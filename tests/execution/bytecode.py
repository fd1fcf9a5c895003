"""Contract code that the tests of several components deploy."""

from flashblocks.execution.evm.assembler import assemble

SPIN = "5b6120005f20505f56"  # hashes 8 KiB in a loop: the engine's slowest workload without a precompile
# Toggles the slot named in the calldata between 0 and 1.
STORE_CODE = assemble("push0 calldataload dup1 sload iszero swap1 sstore stop")
