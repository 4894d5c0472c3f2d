"""Run in the rig with a target and a drafter: prints, as JSON, what vLLM makes of the plugin without a GPU's graphs."""

import json
import random
import sys

import torch
from vllm.engine.arg_utils import EngineArgs
from vllm.v1.worker.gpu.spec_decode.adaptive_verification import assign_draft_token_budget

from tests.lab.proof.vllm_admission import divided


def differences(cases):
    """Count where vLLM's kernel and the proof's model differ. The confidences have many ties, and exact products."""
    rng, found = random.Random(0), 0
    for _ in range(cases):
        requests, depth = rng.randint(1, 4), rng.randint(2, 5)
        chains = [rng.choices([0, 0.25, 0.5, 0.75, 1, 1], k=depth) for _ in range(requests)]
        budget, depths = rng.randrange(1, requests * depth), torch.full((requests,), depth, dtype=torch.int32)
        scratch = torch.zeros(requests * depth, dtype=torch.int32)
        assign_draft_token_budget(torch.tensor(chains).float(), torch.arange(requests), depths, budget, scratch)
        if depths.tolist() != divided(budget, chains):
            found += 1
    return found


def graphs(target, drafter):
    """Return the query lengths for which vLLM would capture graphs if every batch gets drafts."""
    own = {"workers": "tcp://127.0.0.1:7777", "drafter": drafter}
    arguments = EngineArgs(target, enforce_eager=True, max_model_len=128, max_num_seqs=4, dtype="float32")
    arguments.speculative_config = {"method": "dspark_remote", "num_speculative_tokens": 3, "speculator_options": own}
    return arguments.create_engine_config().get_decode_cudagraph_query_lens(4)


if __name__ == "__main__":
    print(json.dumps({"differences": differences(60), "graphs": graphs(*sys.argv[1:])}))
