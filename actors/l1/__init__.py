"""The simulated L1 as a process that serves Ethereum JSON-RPC."""
