"""A simulated L1 whose headers, receipts and proofs pass upstream op-node's verification."""
