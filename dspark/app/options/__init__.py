"""Declares the options of commands, and reads them from the command line and from files."""
