"""What this version offers, as plain data in the form that the first release recorded."""

import dataclasses
import re

import dspark_proto
import dspark_proto.transports
from dspark.drafters.register import kind_of
from dspark.targets.identity import tokenizer_hash
from dspark.targets.source import open_target
from dspark_spark.requests import chat_fields, generation_fields, schema

TRAINING = {
    "tokens": 700,
    "blocks": 640,
    "layers": 1,
    "taps": "0",
    "block": 3,
    "rank": 4,
    "draft_vocab": 64,
    "learning_rate": 2e-3,
    "rows": 8,
    "seed": 5,
}
REQUESTS = (
    schema.ChatRequest,
    schema.CompletionRequest,
    schema.TokenizeRequest,
    schema.DetokenizeRequest,
    chat_fields.Message,
    generation_fields.StreamOptions,
)


def exports():
    packages = (dspark_proto, dspark_proto.transports)
    return [f"{package.__name__}.{name}" for package in packages for name in package.__all__ if hasattr(package, name)]


def request_fields():
    return [f"{request.__name__}.{field}" for request in REQUESTS for field in request.model_fields]


def metrics(text):
    """`name type` of every metric in Prometheus text, and `name{label` for its first label."""
    names = re.findall(r"^# TYPE (dspark:\S+ \w+)", text, re.M) + re.findall(r"^dspark:\w+\{\w+", text, re.M)
    return sorted({name for name in names if "_created" not in name})


def identities(target, drafter):
    """What HELLO says of the two models."""
    source = open_target(str(target))
    spec = kind_of(str(drafter), None).read(str(drafter), source.config)
    return spec.compatibility(source, tokenizer_hash(source.tokenizer()))


def hello_fields(target, drafter):
    return {name: repr(value) for name, value in dataclasses.asdict(identities(target, drafter)).items()}


def embedded_digests():
    source = open_target("embedded")
    return [source.identity(), tokenizer_hash(source.tokenizer()).hex()]
