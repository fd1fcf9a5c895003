"""Deterministic, seeded simulation of the whole system: real components, a Raft model and a fake EVM."""
