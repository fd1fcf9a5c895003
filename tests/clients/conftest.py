"""The fixture that installs viem and ethers."""

from tests.clients.node_suite import suite

__all__ = ["suite"]
