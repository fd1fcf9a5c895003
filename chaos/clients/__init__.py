"""The clients of a drill, which send its load and observe the cluster."""
