"""Downloads of programs that pip cannot install, and the progress that an installation shows."""
