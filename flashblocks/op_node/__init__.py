"""Sans-I/O core of op-node: simulated L1, payload attributes, deposits, sequencer schedule and payload import."""
