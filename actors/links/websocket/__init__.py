"""Long-lived WebSocket links: flashblock streams, transaction forwarding, and lifelines for failure detection."""
