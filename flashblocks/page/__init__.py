"""Data model of the live page: a cluster's recent events and the current state of its components."""
