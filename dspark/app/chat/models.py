"""Identifies the model of a saved chat, so that a resumed conversation does not silently continue with another model.

A server's name for a model may mean another model, or nothing, after that server has ended. So a chat also stores:

- the *target*, an unambiguous local name such as ORG/NAME:TAG or an absolute path, if it means the served files;
- or else the digest of the files' path, which a multi-model server (`dspark serve --all-models`) puts into each card.

A *card* is an entry of /v1/models. Only a multi-model server gives its cards a `status`.
"""

import glob
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from dspark.app.chat.client import ChatClient
from dspark.app.chat.saved_format import ChatFileRecord
from dspark.app.instances import registry
from dspark.errors import UserError
from dspark.startup.settings.common import DEFAULT_TARGET

if TYPE_CHECKING:
    from dspark.hub.model_names import ResolvedName

Card = dict[str, Any]

_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1", "0.0.0.0")


class ChatModel(NamedTuple):
    """A model's identity: the server's `name` for it, and if known its `target` or else its `path_digest`."""

    name: str
    target: str | None = None
    path_digest: str | None = None

    @property
    def has_known_files(self) -> bool:
        return bool(self.target or self.path_digest)

    def describe(self) -> str:
        return self.name if self.target in (None, self.name) else f"{self.name} ({self.target})"

    def describe_beside(self, other: ChatModel) -> str:
        """Describe this model so that it differs from `other`, which may have the same name."""
        return f"another model named {self.name}" if self.describe() == other.describe() else self.describe()

    def find_path_digest(self) -> str | None:
        """Return the digest of the path of the model's files, or None if it is unknown."""
        return _digest_files(self.target) if self.target else self.path_digest

    def is_same(self, other: ChatModel) -> bool:
        """Return whether both are the same model: by their files if both are known, and otherwise by name."""
        if not (self.has_known_files and other.has_known_files):
            return self.name == other.name
        if self.target is None or other.target is None:
            return self.find_path_digest() == other.find_path_digest()
        from dspark.hub import model_names

        return model_names.is_same_model(_resolve(self.target), _resolve(other.target))


def identify(client: ChatClient, card: Card, typed_target: str | None = None) -> ChatModel:
    """Return the model of a server's card. `typed_target` is the model that the user gave to `dspark run`."""
    name = card["id"]
    if typed_target:
        from dspark.hub import model_names

        typed_target = model_names.resolve(typed_target).name
    if "status" in card:  # a server of several models may have given the name to other files
        digest = _read_digest(card)
        for candidate in _list_possible_targets(client, card, typed_target):
            if digest and _digest_files(candidate) == digest:
                return ChatModel(name, _resolve(candidate).name)
        return ChatModel(name, path_digest=digest if _is_on_this_machine(client) else None)
    if typed_target:
        return ChatModel(name, typed_target)
    if name == DEFAULT_TARGET:  # naming it would make a later `dspark run` skip the default model's settings
        return ChatModel(name)
    server = _find_server_record(client)
    return ChatModel(name, server.target if server and not server.has_several_models else None)


def read_saved(record: ChatFileRecord) -> ChatModel:
    # Release 0.7.0 stored a target as it was typed, which may be a name that only a server knew.
    if record.target and is_resolved(record.target):
        resolved = _resolve(record.target)
        may_be_served_name = record.target == record.model and resolved.find_path() is None
        if not may_be_served_name:
            return ChatModel(record.model, resolved.name)
    return ChatModel(record.model, path_digest=record.path_digest)


def is_resolved(name: str) -> bool:
    """Return whether a name means the same model in every working directory, and after further downloads."""
    from dspark.hub import model_names

    with suppress(UserError):
        resolved = _resolve(name)
        return os.path.isabs(name) or (resolved.name == name and resolved.store is not model_names.ModelStore.NONE)
    return False


def find_card(client: ChatClient, model: ChatModel) -> Card | None:
    """Return the card of a model under any name, or None if the server lacks that model. Raises ChatError.

    A server on this machine must have exactly the model's files, if those are known. A server on another machine has
    its own copy, so there the name is enough.
    """
    cards = client.list_cards()
    same_name_cards = [card for card in cards if card["id"] == model.name]
    if not model.has_known_files:
        return next(iter(same_name_cards), None)
    if "status" not in cards[0]:  # a single-model server
        return next((card for card in same_name_cards or cards if identify(client, card).is_same(model)), None)
    canonical_cards = [card for card in cards if card["id"] == card.get("root")]  # the others are aliases
    digest = model.find_path_digest()
    matches = _select_by_digest(same_name_cards, digest) or _select_by_digest(canonical_cards, digest)
    if len(matches) == 1:  # several may have different settings
        return matches[0]
    return None if _is_on_this_machine(client) else next(iter(same_name_cards), None)


def _find_server_record(client: ChatClient) -> registry.InstanceRecord | None:
    """Return the record of the server that `client` asks, if that is one of this user's on this machine."""
    url = client.split_url()
    for instance in registry.running():
        record = instance.record
        if record.url == client.url or (url.hostname in _LOCAL_HOSTS and url.port == record.port):
            return record
    return None


def _is_on_this_machine(client: ChatClient) -> bool:
    return client.split_url().hostname in _LOCAL_HOSTS or _find_server_record(client) is not None


def _list_possible_targets(client: ChatClient, card: Card, typed_target: str | None) -> Iterator[str]:
    """Yield the names and paths that may mean the files of a card from a server of several models."""
    if typed_target:
        yield typed_target
    canonical_name: str = card.get("root") or card["id"]  # the id may be an alias
    yield canonical_name
    server = _find_server_record(client)
    if server and server.models_dir:
        # The name is that of the model's folder, of the folder of its only GGUF, or of one GGUF among several.
        named_path = os.path.join(server.models_dir, canonical_name)
        for folder in (named_path, os.path.dirname(named_path)):
            yield from glob.glob(os.path.join(glob.escape(folder), "*.gguf"))
        yield named_path  # last, because a folder would later stand for another GGUF in it
    if server:
        yield from _find_repositories(_read_digest(card))


def _find_repositories(digest: str | None) -> Iterator[str]:
    """Yield each downloaded repository with a snapshot of this digest. Unlike the digest, its name outlasts updates."""
    from huggingface_hub import constants

    from dspark.app.instances import served_models

    for snapshot in Path(constants.HF_HUB_CACHE).glob("models--*/snapshots/*"):
        if served_models.digest_path(snapshot) == digest:
            yield snapshot.parents[1].name.removeprefix("models--").replace("--", "/", 1)


def _select_by_digest(cards: Sequence[Card], digest: str | None) -> list[Card]:
    return [card for card in cards if digest and _read_digest(card) == digest]


def _read_digest(card: Card) -> str | None:
    from dspark.app.instances import served_models

    return card.get(served_models.PATH_DIGEST_FIELD)


def _digest_files(name: str) -> str | None:
    """Return the digest of the path that `name` means on this machine, or None if there are no such files."""
    from dspark.app.instances import served_models

    with suppress(UserError, OSError):
        if path := _resolve(name).find_path():
            return served_models.digest_path(path)
    return None


def _resolve(name: str) -> ResolvedName:
    # The import takes a fifth of a second, which a chat with a server of one model can skip.
    from dspark.hub import model_names

    return model_names.resolve_stored(name)
