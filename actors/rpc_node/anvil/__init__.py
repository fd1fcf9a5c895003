"""The test methods of anvil and Hardhat that need no development chain, which a node on loopback serves by default.

Each module's class has `methods()` for any client, or `operator_methods()`. `method_table` adds aliases and rejections.
"""
