"""The I/O layer: one package per component, wrapping its core logic in sockets, timers and tasks."""
