"""Deterministic, seeded simulation of the whole system: the production components on a virtual clock."""
