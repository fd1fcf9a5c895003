"""The values of a Raft member's `suffrage` in op-conductor's API, and its errors for membership changes."""

VOTER = 0
NON_VOTER = 1

DIAL_FAILED = "failed to dial server"
CHANGE_TIMED_OUT = "timed out enqueuing operation"
