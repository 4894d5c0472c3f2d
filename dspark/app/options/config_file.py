"""Reads a YAML or JSON file of options, such as --config, into values that know their line.

A value stays the text that was written, and the option's own parser converts it, as it does on the command line. YAML's
guesses (`no` is false, `1:30` is ninety) therefore never apply. Every error names the file, the line and the field.
"""

import json
import os
import re
from dataclasses import dataclass
from pathlib import Path

import yaml

from dspark.errors import UserError
from dspark_proto.transports import settings_files
from dspark_proto.transports.text_file import TextFileError, decode

_NULL_TAG, _MERGE_TAG, _BOOL_TAG = (f"tag:yaml.org,2002:{name}" for name in ("null", "merge", "bool"))
_SPACE_AFTER_COLON = "with a space after the colon"


@dataclass(frozen=True, slots=True)
class ConfigValue:
    """The value of a whole file, or of one field in it. `field` is the dotted path of its keys, or empty."""

    node: yaml.Node
    file: str
    """The option and the path, as an error shows them: `--config serve.yaml`."""
    line: int = 1
    field: str = ""
    key: str = ""
    """The last key of `field`, which may itself have dots, as a model's name does."""

    def error(self, text: str) -> UserError:
        """Return an error that puts this value's file, line and field before `text`."""
        return UserError(": ".join(part for part in (self.file, f"line {self.line}", self.field, text) if part))

    @property
    def is_empty(self) -> bool:
        return bool(self.node.tag == _NULL_TAG)

    def fields(self, example: str = "NAME: VALUE") -> dict[str, ConfigValue]:
        """Return the fields of a mapping by their keys, with those that `<<` merges in.

        Raises UserError for a key that is there twice, and for a value that is no mapping. The latter error shows
        `example`, which is one field in YAML.
        """
        if self.is_empty:
            return {}
        if not isinstance(self.node, yaml.MappingNode):
            raise self.error(self._explain_mapping(example))
        merged_fields: dict[str, ConfigValue] = {}
        direct_fields: dict[str, ConfigValue] = {}
        for key, node in self.node.value:
            name = str(key.value)
            field = f"{self.field}.{name}" if self.field else name
            value = ConfigValue(node, self.file, key.start_mark.line + 1, field, name)
            if name in direct_fields:
                raise value.error(f"line {direct_fields[name].line} has it too: keep one of them")
            if key.tag == _MERGE_TAG:
                for base in reversed(value.items()):
                    merged_fields |= base.fields()
            else:
                direct_fields[name] = value
        return merged_fields | direct_fields

    def _explain_mapping(self, example: str) -> str:
        is_list = isinstance(self.node, yaml.SequenceNode)
        if not self.field:
            return f"write one `name: value` on each line, {'without a `-`' if is_list else _SPACE_AFTER_COLON}"
        form = f"`{self.key}: {{{example}}}`"
        if is_list:
            return f"it takes keys with values, not a list: write {form}, or indent them without a `-`"
        lacks_space = re.match(r"[\w-]+:\S", str(self.node.value))
        remedy = _SPACE_AFTER_COLON if lacks_space else "or indent them below it"
        return f"it takes keys with values, not one value: write {form}, {remedy}"

    def items(self) -> list[ConfigValue]:
        """Return the items of a list. A single value counts as a list of one."""
        if not isinstance(self.node, yaml.SequenceNode):
            return [self]
        return [
            ConfigValue(node, self.file, node.start_mark.line + 1, self.field, self.key) for node in self.node.value
        ]

    def text(self) -> str:
        """Return the value as a shell would hand it over: `~/` is expanded, and a mapping is JSON."""
        if isinstance(self.node, yaml.SequenceNode):
            raise self.error("give one value, not a list")
        if isinstance(self.node, yaml.MappingNode):
            return json.dumps(self._as_json())
        try:
            # JSON escapes an emoji as a surrogate pair, which the YAML parser does not join.
            text = str(self.node.value).encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            raise self.error("a \\u escape is only half of a character: write the character itself") from None
        return os.path.expanduser(text) if text.startswith("~/") else text

    def _as_json(self) -> object:
        if isinstance(self.node, yaml.MappingNode):
            return {name: value._as_json() for name, value in self.fields().items()}
        if not isinstance(self.node, yaml.ScalarNode):
            return [item._as_json() for item in self.items()]
        if self.is_empty:
            return None
        text = self.text()
        if self.node.style:  # a quoted or block scalar is always a string
            return text
        try:
            return json.loads(text.lower() if self.node.tag == _BOOL_TAG else text)
        except ValueError:
            return text


def read(path: Path, option: str) -> ConfigValue:
    """Read and parse a whole file. `option` begins every message about it. Raises UserError."""
    try:
        content = settings_files.read(path).content
    except OSError as error:
        raise UserError(f"{option} {path}: {error.strerror}") from None
    return parse(content, path, option)


def parse(content: bytes, path: Path, option: str) -> ConfigValue:
    """Parse the `content` of the file at `path`, as `read` does."""
    file = f"{option} {path}"
    try:
        text = decode(content, path)
    except TextFileError as error:
        raise UserError(f"{option} {error}") from None
    try:
        # YAML forbids tabs, which editors put into JSON and before comments; web pages bring no-break spaces.
        node = yaml.compose(text.expandtabs(4).replace("\xa0", " "), yaml.SafeLoader)
        _check_for_cycles(node, finished=set())
    except RecursionError:
        raise UserError(f"{file}: a value contains its own anchor, or is nested too deeply: write it out") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        reason = ", ".join(part for part in (error.context, error.problem) if part)
        raise UserError(
            f"{file}: line {mark.line + 1 if mark else 1}: it is not valid YAML or JSON: {reason}"
        ) from None
    except yaml.YAMLError as error:
        raise UserError(f"{file}: it is not valid YAML or JSON: {str(error).splitlines()[0]}") from None
    return ConfigValue(node or yaml.ScalarNode(_NULL_TAG, ""), file)


def _check_for_cycles(node: yaml.Node | None, finished: set[int]) -> None:
    """Descend into every value once. An alias inside its own anchor raises RecursionError here, and not in a reader."""
    if not isinstance(node, yaml.CollectionNode) or id(node) in finished:
        return
    children = [value for _, value in node.value] if isinstance(node, yaml.MappingNode) else node.value
    for child in children:
        _check_for_cycles(child, finished)
    finished.add(id(node))
