"""The drafters that run in a worker, each in a folder with its reader, network and kind. `kind` says what all offer."""
