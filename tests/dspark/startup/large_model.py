"""The engine of a model of real size that has no weights, for plans of memory."""

from pathlib import Path
from types import SimpleNamespace

from dspark.models.config import DecoderConfig
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.shapes import target_shapes
from dspark.startup.described_target import DescribedTarget
from dspark.startup.pair import ModelPair

GIB = 1 << 30
LLAMA_8B = DecoderConfig(128256, 4096, 32, 32, 8, 128, 14336, 1e-5, 131072, False)
"""16 GB in bf16, and 128 KiB for a token."""


def engine(config=LLAMA_8B, device="cuda", dtype="bf16", name="auto"):
    shapes = target_shapes(config).items()
    stored = [(name, SimpleNamespace(kind=0, packed_kind=None, paired=False, shape=shape)) for name, shape in shapes]
    source = SimpleNamespace(
        config=config, stored=stored.copy, stored_with_fp8=stored.copy, path=Path("no such folder")
    )
    return register.choose(source, ModelEngineOptions(name, device=device, dtype=dtype))


def pair_of(engine, drafter=None, speculative=None, is_named=True):
    """As `steps.choose` gives it for files on this disk."""
    located = SimpleNamespace(files=SimpleNamespace(is_whole=True))
    return ModelPair(DescribedTarget(located, engine, None), speculative, drafter, is_named)
