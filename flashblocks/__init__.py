"""Flashblocks with high availability. docs/design/architecture.md lists the parts, and an order to read them in."""
