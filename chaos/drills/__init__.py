"""The built-in drills: which fault each injects, and what it expects."""
