"""Remembers a replica's latest checkpoint on disk, so that the replica restarts with those weights.

The launcher restarts replicas without the trainer's knowledge. A router cannot make up for that alone, since there may
be none, or it may restart too. A record counts only within one launch and for the same weights of the start, so a new
launch begins with the weights of its command line.
"""

import os
from pathlib import Path

import msgspec

from dspark.errors import UserError
from dspark.process.access import secret_files

_FILE_VARIABLE = "_DSPARK_CHECKPOINT_RECORD"
_LAUNCH_VARIABLE = "_DSPARK_LAUNCH_ID"


class CheckpointRecord(msgspec.Struct, frozen=True):
    """The checkpoint that a replica has loaded last. `serial` and `weights_path` are those of its `CheckpointState`."""

    first_weights_digest: str
    weights_digest: str
    serial: int
    weights_path: str


class _RecordFile(msgspec.Struct):
    launch_id: str
    record: CheckpointRecord


def make_variables(file: str, launch_id: str) -> dict[str, str]:
    """Return the environment variables that make a replica keep its record in `file`."""
    return {_FILE_VARIABLE: file, _LAUNCH_VARIABLE: launch_id}


def read(first_weights_digest: str) -> CheckpointRecord | None:
    """Return the record that an earlier process of this replica has left, if it counts. Raises UserError."""
    file = os.environ.get(_FILE_VARIABLE)
    if not file:
        return None
    try:
        stored = msgspec.json.decode(Path(file).read_bytes(), type=_RecordFile)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise UserError(f"{file} cannot be read ({error}): delete it, and load the latest checkpoint again") from None
    is_of_this_launch = stored.launch_id == os.environ[_LAUNCH_VARIABLE]
    return stored.record if is_of_this_launch and stored.record.first_weights_digest == first_weights_digest else None


def write(record: CheckpointRecord) -> None:
    """Store the record, if a launcher has started this process. Raises OSError."""
    if file := os.environ.get(_FILE_VARIABLE):
        stored = _RecordFile(os.environ[_LAUNCH_VARIABLE], record)
        secret_files.replace(Path(file), msgspec.json.encode(stored).decode())  # it outlasts a power failure
