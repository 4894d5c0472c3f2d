"""Declares the options of `serve`, `spark`, `worker` and `join`: one field each, with its type, help and default.

These classes hold what the user has requested. A size that is left to dspark is `AUTO`, and what dspark then chooses
is a `ResolvedModel` of `dspark.app.serving`.

A new field appears on the command line, in `--help` and in `--config` files by itself (see `binding` in
`dspark.app.options`). The memory planner, the verifier and the worker hold these classes, and read the field there.
Options that benchmarks offer too are declared in `common`.
"""

from dspark.startup.settings.endpoint import HttpOptions
from dspark.startup.settings.links import ComputeMode, JoiningOptions, LendOptions, LinkOptions
from dspark.startup.settings.model import ModelOptions
from dspark.startup.settings.monitoring import LogFormat, LogLevel, LogOptions, WorkerHttp
from dspark.startup.settings.ranks import ParallelismOptions, RankExchange, RankSamplingMode, RankTransport
from dspark.startup.settings.speculation import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    RequestGroups,
    SpeculativeShorthands,
    WorkAhead,
)
