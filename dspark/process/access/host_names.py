"""Recognises a malformed host name, such as an IP address with two dots in a row.

The functions of `socket` raise UnicodeError for one, which escapes every handler for OSError.
"""


def is_well_formed(host: str) -> bool:
    """Return whether `socket` accepts this name or IP address. Nothing is looked up."""
    try:
        host.encode("idna")
    except UnicodeError:
        return False
    return True
