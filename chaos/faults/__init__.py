"""The faults that drills inject. `process` has their base class."""
