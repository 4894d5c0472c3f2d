"""Lists the options of `dspark serve` that exclude each other. `make reference` writes this table into the manual.

"Several models" is a server that loads models on demand (a *gateway*), and "an LLM" is the Python API.
A *paired machine* runs `dspark join` after `--invite`, and `--lenders` and `--compute` give it parts of the model.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from dspark.errors import UserError
from dspark.startup.settings import JoiningOptions

Values = Mapping[str, Any]
"""The values of a command's parameters by their names, parsed or as a file has them. Unset ones may be absent."""

IS_GATEWAY = "is_gateway"
IS_PYTHON_API = "is_python_api"
HAS_FOREIGN_RANKS = "has_foreign_ranks"
"""Keys of `Values` that are not options. `HAS_FOREIGN_RANKS` means that this process does not start all ranks."""


@dataclass(frozen=True, slots=True)
class RequestedFeature:
    """Something that a command can ask for. A message shows the value of `shown_parameter` after its name."""

    name: str
    is_used: Callable[[Values], bool]
    shown_parameter: str | None = None

    def describe(self, values: Values) -> str:
        """Return the feature as an error names it, such as `--data-parallel-size 2`."""
        return f"{self.name.split()[0]} {values[self.shown_parameter]}" if self.shown_parameter else self.name


@dataclass(frozen=True, slots=True)
class FeatureConflict:
    """Two features that exclude each other."""

    first: RequestedFeature
    second: RequestedFeature
    remedy: str


def _is_set(parameter: str, *neutral_values: object) -> Callable[[Values], bool]:
    """Return a test for whether a parameter has a value that is neither empty nor among the `neutral_values`."""
    return lambda values: bool(values.get(parameter)) and str(values[parameter]) not in map(str, (0, *neutral_values))


def _feature_of_option(parameter: str, *neutral_values: object) -> RequestedFeature:
    return RequestedFeature(f"--{parameter.replace('_', '-')}", _is_set(parameter, *neutral_values))


SEVERAL_MODELS = RequestedFeature("several models", _is_set(IS_GATEWAY))
_PYTHON_API = RequestedFeature("an LLM", _is_set(IS_PYTHON_API))
_REPLICAS = RequestedFeature("--data-parallel-size", _is_set("data_parallel_size", 1), "data_parallel_size")
STAGES = RequestedFeature("--pipeline-parallel-size", _is_set("pipeline_parallel_size", 1), "pipeline_parallel_size")
_COLLECTIVES = RequestedFeature(
    "--distributed-backend", _is_set("distributed_backend", "auto", "tcp"), "distributed_backend"
)
_NODES = _feature_of_option("nnodes", 1)
_TORCHRUN = RequestedFeature("torchrun", _is_set(HAS_FOREIGN_RANKS))
_RPC = _feature_of_option("rpc")
_INVITE = _feature_of_option("invite")
_LENDERS = _feature_of_option("lenders")
_FORCED_COMPUTE = RequestedFeature("--compute ranks or stages", _is_set("compute", "auto", "off"), "compute")
_JOIN_PORT = _feature_of_option("join_listen", JoiningOptions.OFF, JoiningOptions().join_listen)
_NO_JOIN_PORT = RequestedFeature(
    f"--join-listen {JoiningOptions.OFF}", lambda values: values.get("join_listen") == JoiningOptions.OFF
)
_NUMBERED_DEVICE = RequestedFeature("--device cuda:N", lambda values: ":" in values.get("device", ""), "device")
_WORKERS_FILE = _feature_of_option("workers_file")
_INVITED_DRAFTER = RequestedFeature("--invite", lambda values: _INVITE.is_used(values) and not _LENDERS.is_used(values))
_NO_PREFIX_CACHE = RequestedFeature(
    "--no-enable-prefix-caching", lambda values: values.get("enable_prefix_caching") is False
)

_OWN_SERVER = "give such a model a server of its own"
_USE_CLUSTER = "for replicas on several machines, use `dspark launch`"
_USE_WORKER = "a paired machine works for one server, but replicas can share a --worker"
_LEAVE_ONE_OUT = "leave one of them out"
_ONLY_FOR_TENSOR_PARALLELISM = "it is for --tensor-parallel-size, so leave it out"

CONFLICTS = (
    FeatureConflict(_PYTHON_API, SEVERAL_MODELS, "create one LLM for each, or run `dspark serve --all-models`"),
    FeatureConflict(_REPLICAS, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_NODES, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_RPC, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_INVITE, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_LENDERS, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_FORCED_COMPUTE, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_JOIN_PORT, SEVERAL_MODELS, _OWN_SERVER),
    FeatureConflict(_TORCHRUN, SEVERAL_MODELS, "start the server without it"),
    FeatureConflict(_REPLICAS, _PYTHON_API, "leave it out, or run `dspark serve --data-parallel-size`"),
    FeatureConflict(_REPLICAS, _NODES, _USE_CLUSTER),
    FeatureConflict(_REPLICAS, _TORCHRUN, _USE_CLUSTER),
    FeatureConflict(
        _REPLICAS, _feature_of_option("master_port"), "leave it out, so that each replica takes a free port"
    ),
    FeatureConflict(_REPLICAS, _RPC, "an RPC server works for one client at a time"),
    FeatureConflict(_REPLICAS, _INVITE, _USE_WORKER),
    FeatureConflict(_REPLICAS, _LENDERS, _USE_CLUSTER),
    FeatureConflict(_REPLICAS, _FORCED_COMPUTE, _USE_CLUSTER),
    FeatureConflict(_REPLICAS, _JOIN_PORT, _USE_WORKER),
    FeatureConflict(_REPLICAS, _NUMBERED_DEVICE, "give --device cuda, and the GPUs in CUDA_VISIBLE_DEVICES"),
    FeatureConflict(STAGES, _feature_of_option("tensor_parallel_size", 1), _LEAVE_ONE_OUT),
    FeatureConflict(STAGES, _REPLICAS, _USE_CLUSTER),
    FeatureConflict(STAGES, _RPC, _LEAVE_ONE_OUT),
    FeatureConflict(STAGES, _LENDERS, _LEAVE_ONE_OUT),
    FeatureConflict(STAGES, _FORCED_COMPUTE, _LEAVE_ONE_OUT),
    FeatureConflict(STAGES, _COLLECTIVES, "pipeline stages always use tcp, so leave it out"),
    FeatureConflict(STAGES, _feature_of_option("rank_exchange", "auto"), _ONLY_FOR_TENSOR_PARALLELISM),
    FeatureConflict(STAGES, _feature_of_option("tp_sampler", "vocabulary"), _ONLY_FOR_TENSOR_PARALLELISM),
    FeatureConflict(
        _WORKERS_FILE, _feature_of_option("worker"), "only the file's workers draft, so leave out --worker"
    ),
    FeatureConflict(
        _WORKERS_FILE, _feature_of_option("workers"), "only the file's workers draft, so leave out --workers"
    ),
    FeatureConflict(
        _WORKERS_FILE, _INVITED_DRAFTER, "only the file's workers draft, so leave out --invite or add --lenders"
    ),
    FeatureConflict(_INVITE, _NO_JOIN_PORT, f"an invitation needs a port, so {_LEAVE_ONE_OUT}"),
    FeatureConflict(_feature_of_option("prefix_cache_dir"), _NO_PREFIX_CACHE, _LEAVE_ONE_OUT),
    FeatureConflict(_feature_of_option("mmproj"), _feature_of_option("no_mmproj"), _LEAVE_ONE_OUT),
)
"""The conflicts, in the order in which they are reported. --nnodes precedes torchrun, whose test it passes too."""


def check(values: Values, only: RequestedFeature | None = None) -> None:
    """Raise UserError for the first conflict among the `values`. With `only`, check just that feature's conflicts."""
    for conflict in CONFLICTS:
        first = conflict.first
        second = conflict.second
        if only in (None, first, second) and first.is_used(values) and second.is_used(values):
            raise UserError(f"{first.describe(values)} does not work with {second.describe(values)}: {conflict.remedy}")
