"""Run in the rig with a target, an exported drafter and a file: records vLLM's own drafts, and prints the texts."""

import json
import sys

from vllm import LLM, SamplingParams

QUESTIONS = ["Why is the sky blue?", "Write a Python function that adds two numbers.", "How do I make tea?", "Who won?"]

if __name__ == "__main__":
    target, drafter, file = sys.argv[1:]
    own = {"method": "dspark_record", "model": drafter, "speculator_options": {"file": file}}
    sizes = {"max_model_len": 128, "max_num_seqs": 4, "max_num_batched_tokens": 64}
    llm = LLM(
        target, dtype="float32", enforce_eager=True, speculative_config=own | {"num_speculative_tokens": 5}, **sizes
    )
    chats = [[{"role": "user", "content": text}] for text in QUESTIONS]
    answers = llm.chat(chats, SamplingParams(temperature=0, max_tokens=32, ignore_eos=True))
    print(json.dumps({"texts": [[*one.prompt_token_ids, *one.outputs[0].token_ids] for one in answers]}))
