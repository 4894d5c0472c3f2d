"""Reads the options of commands from the command line and from files."""
