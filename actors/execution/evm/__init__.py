"""Loads the EVM engine and the native libraries, and watches over them."""
