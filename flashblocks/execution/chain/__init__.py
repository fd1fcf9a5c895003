"""The block tree of an execution client: flashblock following, persistence and recovery."""
