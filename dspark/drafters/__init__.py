"""The drafters that run in a worker.

Each kind of drafter has a folder with its checkpoint reader and its network. `kind` defines their common interface.
"""
