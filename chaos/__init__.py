"""Chaos drills: load generation, fault injection, recorded histories and the checker that evaluates them."""
