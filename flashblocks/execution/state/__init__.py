"""Account and storage state: tries, and the undo journal of an open block."""
