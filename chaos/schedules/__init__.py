"""Schedules of faults for a running cluster: drawing, saving, playing and shrinking them."""
