"""Basic chain data types and encodings: RLP, headers, transactions, receipts and signatures."""
