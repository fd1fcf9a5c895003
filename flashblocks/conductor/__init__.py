"""The conductor's sans-I/O logic: control table, health checks, watchdog, publishing and op-node sync."""
