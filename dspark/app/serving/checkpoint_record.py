"""Remembers a replica's latest checkpoint on disk, so that the replica restarts with those weights.

The launcher restarts replicas without the trainer's knowledge. A router cannot make up for that alone, since there may
be none, or it may restart too. Whoever restarts the replica names the record's file, and gives a new launch another. A
record counts only for the same weights of the start.
"""

import os
from pathlib import Path

import msgspec

from dspark.errors import UserError
from dspark.process.access import secret_files

FILE_VARIABLE = "_DSPARK_CHECKPOINT_RECORD"
"""The environment variable with the path of the record. A process without it keeps none."""


class CheckpointRecord(msgspec.Struct, frozen=True):
    """The checkpoint that a replica has loaded last. `serial` and `weights_path` are those of its `CheckpointState`."""

    first_weights_digest: str
    weights_digest: str
    serial: int
    weights_path: str


def read(first_weights_digest: str) -> CheckpointRecord | None:
    """Return the record that an earlier process of this replica has left, if it counts. Raises UserError."""
    file = os.environ.get(FILE_VARIABLE)
    if not file:
        return None
    try:
        record = msgspec.json.decode(Path(file).read_bytes(), type=CheckpointRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise UserError(f"{file} cannot be read ({error}): delete it, and load the latest checkpoint again") from None
    return record if record.first_weights_digest == first_weights_digest else None


def write(record: CheckpointRecord) -> None:
    """Store the record, if this process has a file for it. Raises OSError."""
    if file := os.environ.get(FILE_VARIABLE):
        secret_files.replace(Path(file), msgspec.json.encode(record).decode())  # it outlasts a power failure
