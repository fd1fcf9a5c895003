"""Core logic of the chain and the sequencers, free of sockets, clocks and Ray."""
