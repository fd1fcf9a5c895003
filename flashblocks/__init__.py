"""Flashblocks with high availability. docs/maintainers/code.md lists the parts, and an order to read them in."""
