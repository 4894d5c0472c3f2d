"""String formats in XML arguments, compared with the parsers of Python's standard library."""

import datetime
import ipaddress
import random
import re
import uuid

import pytest

from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.schemas.source import Schema, schema_text
from dspark.sampling.schemas.string_formats import FORMAT_PATTERNS
from tests.dspark.sampling.notation_vocabulary import COMPILER, END, TAGS


def compile_format(name, notation="glm", replaces_json=True):
    document = {"type": "object", "properties": {"x": {"type": "string", "format": name}}, "required": ["x"]}
    schema = Schema("s", schema_text(document), arguments=True, notation=TAGS[notation], replaces_json=replaces_json)
    return COMPILER.compile(GrammarSpec("lark", "start: schema_0", schemas=(schema,)))


def allows(grammar, value):
    for token in [*f"<arg_key>x</arg_key>\n<arg_value>{value}</arg_value></tool_call>".encode(), END]:
        if not grammar.allowed()[token]:
            return False
        if token != END:
            grammar = grammar.after(token)
    return True


def parses(parse, text):
    try:
        parse(text)
    except ValueError:
        return False
    return True


VERSION_1_UUID = "c232ab00-9414-11ec-b3c8-9f6bdeced846"
EXAMPLES = [
    ("date", "2024-02-29", "2023-02-29"),
    ("time", "23:59:01.25+01:00", "24:00:00Z"),
    ("date-time", "2024-12-31T08:30:00Z", "2024-12-31 08:30"),
    ("date-time", "2024-12-31T08:30:00.123456789-05:00", f"2024-12-31T08:30:00.{'1' * 30}Z"),
    ("duration", "P1Y2M3DT4H5M6S", "PT"),
    ("hostname", "node-1.example.org", "-node.example.org"),
    ("email", "ada+news@example.org", "ada..l@example.org"),
    ("ipv4", "192.0.2.255", "192.0.2.256"),
    ("ipv6", "2001:db8::192.0.2.1", "2001::db8::1"),
    ("uri", "https://ada@[2001:db8::1]:8443/a%20b/?q=1&r=/#top", "https://example.org/a b"),
    ("uri", "file:///home/ada", "/home/ada"),
    ("uuid", VERSION_1_UUID, VERSION_1_UUID[:-1]),
    ("uuid4", str(uuid.UUID(int=1, version=4)), VERSION_1_UUID),
]


@pytest.mark.parametrize(("name", "valid", "invalid"), EXAMPLES)
def test_a_format_is_enforced_in_a_notation_that_replaces_json(name, valid, invalid):
    grammar = compile_format(name)
    assert grammar.gaps.unenforced == ()
    assert allows(grammar, valid)
    assert not allows(grammar, invalid)


@pytest.mark.parametrize("notation", TAGS)
def test_every_format_is_enforced_between_any_tags(notation):
    assert [name for name in FORMAT_PATTERNS if compile_format(name, notation).gaps.unenforced] == []


def test_other_notations_keep_their_answers_and_name_the_format():
    grammar = compile_format("date", replaces_json=False)
    assert grammar.gaps.unenforced == ("s.properties.x.format",)
    assert allows(grammar, "tomorrow")


@pytest.mark.parametrize("year", [1900, 1996, 2000, 2023, 2024, 2100, 2400])
def test_dates_are_those_of_the_calendar(year):
    for text in (f"{year}-{month:02}-{day:02}" for month in range(14) for day in range(33)):
        assert bool(re.fullmatch(FORMAT_PATTERNS["date"], text)) == parses(datetime.date.fromisoformat, text), text


def test_ipv6_addresses_are_those_that_python_parses():
    draw = random.Random(0)
    groups = ["", "0", "ffff", "1a", "12345", "192.0.2.1"]
    texts = {":".join(draw.choices(groups, [4, 8, 8, 8, 1, 1], k=draw.randint(1, 10))) for _ in range(20_000)}
    valid_texts = {text for text in texts if parses(ipaddress.IPv6Address, text)}
    assert len(valid_texts) > 1000
    assert {text for text in texts if re.fullmatch(FORMAT_PATTERNS["ipv6"], text)} == valid_texts
