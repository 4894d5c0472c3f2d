"""The worker side of a connection, which takes context and STEPs and answers with replies: one module per part."""

from .connection import DrafterConnection

__all__ = ["DrafterConnection"]
