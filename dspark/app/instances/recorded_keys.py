"""Reads the API key of one of this user's local servers, from the file or variable that its record names."""

from pathlib import Path

from dspark.app.instances.registry import ServerInstance
from dspark.errors import UserError
from dspark.process.access.api_keys import key_to_send, read_key_variable_to_send
from dspark_proto.transports import settings_files


def read_for_server(instance: ServerInstance) -> str | None:
    """Return a key from the server's own key file or variable, or None if it has none that can be sent."""
    if instance.record.has_key_from_variable:
        return read_key_variable_to_send()
    recorded = instance.record.api_key_file
    return read_from_file(Path(recorded)) if recorded else None


def read_from_file(path: Path) -> str | None:
    """Return a key of a server's file, or None if that is a pipe, has only hashes, or has been moved."""
    try:
        return None if settings_files.is_transient(path) else key_to_send(path)
    except UserError:
        return None
