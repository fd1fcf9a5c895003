"""Continuous audit of any network's preconfirmations, using the same checker as the drills."""
