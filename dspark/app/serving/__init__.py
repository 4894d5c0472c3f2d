"""Starts and runs the processes of a served model: the verifier, its ranks and its workers.

These modules import models, engines and servers only inside their functions. That keeps `--help` fast, and lets
`process_setup.prepare` configure OpenMP before torch is loaded.
"""
