"""Starts and runs the processes of a served model: the verifier, its ranks and its workers."""
