"""Reads a mapping of a cluster file key by key. A key that nobody reads is an error with its line number."""

import copy
import dataclasses
import re
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

import yaml

from dspark.app.options import aliases
from dspark.app.options.config_file import ConfigValue
from dspark.errors import UserError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")
_LISTEN_HOST = re.compile(r"(?!-)[\w.:%\[\]-]*")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f]")
_SECRET_VARIABLE = re.compile(r"(^|_)(TOKEN|SECRET|PASSWORD|API_KEY|ACCESS_KEY)$", re.IGNORECASE)
_EXAMPLES = {
    "router": "port: 8000",
    "groups": "replicas: 2",
    "workers": "replicas: 1",
    "hosts": "address: 10.0.0.5",
    "secrets": "secret_file: PATH",
    "deadlines": "load_s: 900",
    "kubernetes": "image: IMAGE",
}
"""An example field for each section, or for its named entries, which error messages show."""


def read_raw_text(value: ConfigValue) -> str:
    """Return a value's text as written. `~/` is not expanded, since it means the home on the host that uses it."""
    if value.is_empty:
        raise value.error("it has no value: give one, or delete the line")
    return str(value.node.value) if isinstance(value.node, yaml.ScalarNode) else value.text()


def checked_name(name: str, where: ConfigValue) -> str:
    """Return `name` if it can name a cluster, host or service. Otherwise raise UserError at the line of `where`."""
    if not NAME.fullmatch(name):
        raise where.error(f"{name!r} cannot be a name: use up to 40 lower-case letters, digits and inner hyphens")
    return name


def checked_listen_host(value: ConfigValue) -> str:
    """Return the value of a key `host`, which goes into commands and the router's configuration. Raises UserError."""
    host = read_raw_text(value)
    if not _LISTEN_HOST.fullmatch(host):
        raise value.error(f"{host!r} is no host to listen on: give an IP address or a host name, such as 0.0.0.0")
    return host


def _find_example_field(section: ConfigValue) -> str:
    top_key, *inner_keys = section.field.split(".")
    is_nested_deeper = len(inner_keys) > (1 if top_key in ("groups", "workers", "hosts") else 0)
    return "KEY: VALUE" if is_nested_deeper else _EXAMPLES.get(top_key, "KEY: VALUE")


class FileSection:
    """A mapping of a cluster file.

    Reading a key *takes* it out of `rest`, and `finish` refuses any that are left. Keys are normalised to dspark's
    option names, with `_` for `-`. Keys that begin with `x-` are ignored, so that they can hold YAML anchors.
    """

    def __init__(self, value: ConfigValue) -> None:
        self.value = value
        self.rest: dict[str, ConfigValue] = {}
        for spelled_key, field in value.fields(_find_example_field(value)).items():
            key = aliases.canonical_key(spelled_key)
            if key in self.rest:
                raise field.error(f"line {self.rest[key].line} has it too: keep one of them")
            if not key.startswith("x_"):
                self.rest[key] = field
        self._all_fields = dict(self.rest)
        self._asked_keys: list[str] = []

    def error(self, key: str, text: str) -> UserError:
        """Return an error at the line of `key`, or at the section's line if the key is missing."""
        return self._all_fields[key].error(text) if key in self._all_fields else self.value.error(f"{key}: {text}")

    def take(self, key: str) -> ConfigValue | None:
        """Remove a key from `rest`, and return its value, or None if it is missing."""
        self._asked_keys.append(key)
        return self.rest.pop(key, None)

    def text(self, key: str) -> str | None:
        """Take a key whose value is one line of text."""
        value = self.take(key)
        if value is None:
            return None
        if _CONTROL_CHARACTER.search(text := read_raw_text(value)):
            raise value.error(f"{text!r} has a line break or another control character: give plain text on one line")
        return text

    def texts(self, key: str) -> tuple[str, ...] | None:
        """Take a key whose value is a list of texts."""
        value = self.take(key)
        return None if value is None else tuple(read_raw_text(item) for item in value.items())

    def choice(self, key: str, choices: Sequence[str]) -> str:
        """Return which of `choices` the key names, ignoring case. The first choice is the default."""
        choice_value = {choice.lower(): choice for choice in choices}.get((self.text(key) or choices[0]).lower())
        if choice_value is None:
            raise self.error(key, f"use {' or '.join(choices)}")
        return choice_value

    def switch(self, key: str, *, default: bool) -> bool:
        """Return the value of a key that is true or false, in any of YAML's spellings."""
        text = self.text(key)
        value = default if text is None else yaml.SafeLoader.bool_values.get(text.lower())
        if value is None:
            raise self.error(key, "use true or false")
        return bool(value)

    def number(self, key: str, default: int, low: int = 1, high: int = 86400) -> int:
        """Take a key whose value is a whole number from `low` to `high`."""
        text = self.text(key) or str(default)
        if not text.isdecimal() or not low <= int(text) <= high:
            raise self.error(key, f"give a whole number from {low} to {high}")
        return int(text)

    def section(self, key: str) -> FileSection:
        """Take a key whose value is a mapping. A missing key gives an empty section."""
        return FileSection(self.take(key) or copy.replace(self.value, node=yaml.MappingNode("", []), field=key))

    def named(self, key: str) -> dict[str, FileSection]:
        """Take a key whose value maps names to sections, as `groups` does."""
        fields = value.fields(f"NAME: {{{_find_example_field(value)}}}") if (value := self.take(key)) else {}
        return {checked_name(name, field): FileSection(field) for name, field in fields.items()}

    def environment(self) -> dict[str, str]:
        """Take the key `env`, and return its variables. Refuse a variable whose name suggests a secret."""
        fields = value.fields() if (value := self.take("env")) else {}
        for name, field in fields.items():
            if not (name.isidentifier() and name.isascii()):
                raise field.error("a variable's name has letters, digits and underscores")
            if _SECRET_VARIABLE.search(name):
                raise field.error("a secret's value would show in manifests: name a file, as HF_TOKEN_PATH does")
        return {name: read_raw_text(field) for name, field in fields.items()}

    def fill[Fields: DataclassInstance](self, defaults: Fields) -> Fields:
        """Return `defaults`, a dataclass of numbers and strings, with the section's values. Refuse any other key."""
        values = {
            key: self.number(key, default) if isinstance(default, int) else self.text(key) or default
            for key, default in dataclasses.asdict(defaults).items()
        }
        self.finish()
        return type(defaults)(**values)

    def finish(
        self, other_valid_keys: Collection[str] = (), hint: Callable[[str], str | None] = lambda key: None
    ) -> None:
        """Refuse any key that is neither taken nor in `other_valid_keys`. `hint` may return advice for such a key."""
        for key, value in self.rest.items():
            if key not in other_valid_keys:
                known_keys = list(dict.fromkeys([*self._asked_keys, *other_valid_keys]))
                similar_flag = aliases.find_similar_flag(key, [aliases.as_flag(name) for name in known_keys])
                guess = similar_flag and f"did you mean {aliases.as_key(similar_flag)}?"
                raise value.error(hint(key) or f"no such key here: {guess or 'use ' + ', '.join(known_keys)}")
