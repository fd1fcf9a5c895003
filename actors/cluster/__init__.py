"""Single-machine clusters: the component plan, ports, files, supervisor and local Ray instance."""
