"""JSON-RPC 2.0 server and client, with resource limits, access control, and clients for execution engines."""
