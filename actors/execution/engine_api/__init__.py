"""The Engine API of an execution client."""
