"""Checks a recorded history against the guarantees and the recovery bounds."""
