"""Execution rules of an OP Stack chain: state, transactions, blocks and receipts, without I/O."""
