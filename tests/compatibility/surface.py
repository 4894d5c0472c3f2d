"""What a version offers, as plain data. `record.py` runs this in the released version, the tests in the present one."""

import dataclasses
import re

import dspark_proto
import dspark_proto.transports
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.targets.identity import tokenizer_hash
from dspark.targets.source import open_target
from dspark_spark.requests import schema
from tests.drafts import compatibility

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
REQUESTS = ("ChatRequest", "CompletionRequest", "TokenizeRequest", "DetokenizeRequest", "Message", "StreamOptions")


def exports():
    packages = (dspark_proto, dspark_proto.transports)
    return [f"{package.__name__}.{name}" for package in packages for name in package.__all__ if hasattr(package, name)]


def request_fields():
    return [f"{request}.{field}" for request in REQUESTS for field in getattr(schema, request).model_fields]


def metrics(text):
    """`name type` of every metric in Prometheus text, and `name{label` for its first label."""
    names = re.findall(r"^# TYPE (dspark:\S+ \w+)", text, re.M) + re.findall(r"^dspark:\w+\{\w+", text, re.M)
    return sorted({name for name in names if "_created" not in name})


def hello_fields(target, drafter):
    source = open_target(str(target))
    fields = compatibility(source, source.tokenizer(), drafter, DrafterCheckpoint(drafter).config)
    return {name: repr(value) for name, value in dataclasses.asdict(fields).items()}


def embedded_digests():
    source = open_target("embedded")
    return [source.identity(), tokenizer_hash(source.tokenizer()).hex()]
