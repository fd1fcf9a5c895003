"""The failures of public networks, injected into what one client is told. The chain itself is not affected."""
