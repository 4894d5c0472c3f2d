"""Writes the folder `4975fc1`, as `recording.py` says. Never edit those files; a new release gets a new folder."""

from pathlib import Path

from dspark.models.drafter import DrafterCheckpoint
from recording import CONFIGS, recording, write_files, write_offered

from dspark.lab.proof.tiny_pair import write_target

with recording() as release:
    sizes = {"hidden_size": 32, "intermediate_size": 32, "head_dim": 32, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
    write_target(Path("target"), **sizes, **heads, eos_token_id=[257, *range(100, 112)])
    write_files(release, CONFIGS)
    write_offered(DrafterCheckpoint)
