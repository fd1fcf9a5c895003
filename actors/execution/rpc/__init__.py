"""The Ethereum JSON-RPC methods that the execution clients and the rpc-node share."""
