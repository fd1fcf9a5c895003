"""The test methods of anvil and Hardhat. A change to the chain is a transaction, so Raft replicates it like any other.

Each module's class has `methods()` for any client, or `operator_methods()`. `method_table` adds aliases and rejections.
"""
