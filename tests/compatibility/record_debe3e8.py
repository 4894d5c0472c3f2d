"""Writes the folder `debe3e8`, as `recording.py` says. Never edit those files; a new release gets a new folder.

It adds no target: the folder links to those of the earlier releases, and to every file of 4975fc1 that is unchanged.
"""

# ruff: noqa: I001
import shutil
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

import meanings
from recording import CONFIGS, recording, write_files, write_offered

from dspark import speculative
from dspark.models.drafters import drafter_config, phrases
from dspark.models.files.source import open_target
from dspark.models.on_torch.drafter import DrafterCheckpoint
from dspark.training import phrase_fitting
from dspark.training.run import TrainOptions, train
from dspark_spark.http.anthropic.request import MessageRequest
from tests.compatibility import surface
from tests.drafts import compatibility

HERE = Path(__file__).parent
STREAMS = [f"POST /v1/{path} streamed" for path in ("chat/completions", "completions", "responses", "messages")]
ROUTES = ["POST /v1/messages", "POST /v1/messages/count_tokens", "GET /tokenizer_info", *STREAMS]
WITH_PHRASES = CONFIGS["train"].replace("tokens: 1000", "tokens: 2500") + "phrases: yes\n"
SMALL_RUN = surface.TRAINING | {"tokens": 100, "rows": 2}
"""Fewer tokens than the command takes, since each stores the target's 128 likeliest."""


def add_phrases():
    """A corpus this small has too few held-out answers for phrases, so each counts 20 times. It is not kept."""
    fit, options = phrase_fitting.fit, meanings.options("train", "config/train.yaml")
    del options["threads"]
    with (
        patch.object(phrase_fitting, "fit", lambda text, held_out, *rest: fit(text, held_out * 20, *rest)),
        patch.object(phrase_fitting.Fitted, "gains", True),
    ):
        train(TrainOptions(**options | {"output": Path("run")}))
    Path("run/report.html").unlink()
    for large in ("run/corpus", "run/training"):
        shutil.rmtree(large)
    return asdict(phrases.read(Path("run/checkpoint"), open_target("target").config.vocab_size))


def shipped_drafters():
    """How HELLO names each of them, with either kind of digest."""
    for drafter in speculative.SHIPPED.values():
        for whole_files in (False, True):
            source = open_target("target", whole_files)
            said = compatibility(source, source.tokenizer(), drafter, drafter_config.read(drafter))
            yield [drafter.name, whole_files, said.draft_identity, said.token_map_hash.hex()]


def link_to_earlier_files():
    for name, earlier in (("target", "4975fc1/target"), ("small-target", "0.1.0/target")):
        shutil.rmtree(name)
        Path(name).symlink_to(f"../{earlier}")
    for file in Path("outline").iterdir():
        if (earlier := HERE / "4975fc1" / file).is_file() and earlier.read_bytes() == file.read_bytes():
            file.unlink()
            file.symlink_to(f"../../4975fc1/{file}")


with recording() as release:
    shutil.copytree(HERE / "4975fc1" / "target", "target")
    shutil.copytree(HERE / "0.1.0" / "target", "small-target")
    write_files(release, CONFIGS | {"train": WITH_PHRASES})
    written = add_phrases()
    train(TrainOptions(output=Path("small-run"), target="small-target", **SMALL_RUN))
    Path("small-run/report.html").unlink()
    write_offered(
        DrafterCheckpoint,
        ROUTES,
        [MessageRequest],
        speculative_keys=meanings.keys_of(speculative.SpeculativeConfig),
        small_run=SMALL_RUN,
        shipped_drafters=list(shipped_drafters()),
        phrases={name: meanings.weighted_sum(one) for name, one in written.items()},
    )
    link_to_earlier_files()
