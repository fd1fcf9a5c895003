"""The http links."""
