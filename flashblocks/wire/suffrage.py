"""The values of a Raft member's `suffrage` in op-conductor's API."""

VOTER = 0
NON_VOTER = 1
