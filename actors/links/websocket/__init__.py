"""The websocket links."""
