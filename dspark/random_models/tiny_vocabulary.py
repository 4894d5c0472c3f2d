"""The small vocabulary and chat template of the random GGUFs with which llama.cpp is checked."""

from gguf import TokenType

from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.random_models.gguf_writer import byte_vocabulary

CONTROL = ("<|im_start|>", "<|im_end|>")
USER_DEFINED = ("<think>", "</think>")
MERGES = ("t h", "th e", "Ġ the", "i n", "in k")
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def make_vocabulary(pre: str) -> GgufTokenizer:
    """Return the tokens and the chat template, with the pre-tokenizer of this name."""
    merged = [merge.replace(" ", "") for merge in MERGES]
    first_control_id = 256 + len(MERGES)
    extra_tokens = {
        TokenType.NORMAL: merged,
        TokenType.CONTROL: list(CONTROL),
        TokenType.USER_DEFINED: list(USER_DEFINED),
    }
    return byte_vocabulary(extra_tokens, MERGES, pre, first_control_id, first_control_id + 1, TEMPLATE)
