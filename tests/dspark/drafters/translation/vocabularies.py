"""Tokenizers of the three usual kinds, trained on one text that has all that is hard to spell."""

import shutil
from functools import cache

from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

from dspark.drafters.translation.view import WordTranslator
from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.models.text.splits import split_of
from dspark.models.text.tokenizer import ChatTokenizer

TEXT = (
    "The unbelievable lighthouse keeper counted 18446744073709551616 waves in 2024, and then 3.14159 more.\n\n"
    "1. **First**: he wrote it down.\n\n2. Then he slept 🎉 and dreamt of 👩\u200d👩\u200d👧.\n\n"
    "def total(self, values):\n    if values:\n        return self.first + sum(values)\n    return 0\n\n"
    'func main() {\n\tfor i := range all {\n\t\tprintln("héllo", i)\n\t}\n}\n'
    "长城是中国古代的军事防御工程。长城全长两万多公里。भारत में मानसून जून में आता है। That is all, he said."
)
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
ROLES = (
    "{% for m in messages %}<|start_of_role|>{{ m.role }}<|end_of_role|>{{ m.content }}<|end_of_text|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start_of_role|>assistant<|end_of_role|>{% endif %}"
)
INSTRUCTIONS = (
    "<s>{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no system') }}"
    "{% elif m.role == 'user' %}[INST]{{ m.content }}[/INST]{% else %}{{ m.content }}</s>{% endif %}{% endfor %}"
)
KINDS = {
    "llama3": (520, CHATML + "{# <think> #}", ["<|im_start|>", "<|im_end|>", "<|fim|>"]),
    "smollm": (400, ROLES, ["<|start_of_role|>", "<|end_of_role|>", "<|end_of_text|>", "<|fim|>"]),
    "sentencepiece": (440, INSTRUCTIONS, ["<s>", "</s>", "[INST]", "[/INST]", "[TOOL_CALLS]"]),
}


@cache
def vocabulary(kind):
    size, template, controls = KINDS[kind]
    tokenizer, text = Tokenizer(models.BPE(byte_fallback=kind == "sentencepiece")), TEXT
    if kind == "sentencepiece":
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
        alphabet = {"special_tokens": [f"<0x{byte:02X}>" for byte in range(256)]}
        text = TEXT.encode("ascii", "ignore").decode() + "长城"  # all else is spelled in bytes
    else:
        tokenizer.pre_tokenizer = split_of(kind).pre_tokenizer()
        alphabet = {"initial_alphabet": pre_tokenizers.ByteLevel.alphabet()}
    tokenizer.train_from_iterator([text], trainers.BpeTrainer(vocab_size=size, show_progress=False, **alphabet))
    tokenizer, split = Tokenizer(tokenizer.model), tokenizer.pre_tokenizer  # the bytes are no control tokens
    tokenizer.pre_tokenizer = split
    tokenizer.add_special_tokens(controls)
    if kind == "llama3":
        tokenizer.normalizer = normalizers.NFC()
        tokenizer.add_tokens(["<think>", "</think>", "<tool_call>"])
    if kind == "sentencepiece":
        start = [("<s>", tokenizer.token_to_id("<s>"))]
        tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=start)
    chat = ChatTokenizer(tokenizer, template, special_tokens={}, eos_ids=())
    return TranslationVocabulary(chat, chat.vocab_size + 3)


@cache
def translator(target, own):
    return WordTranslator(vocabulary(target), vocabulary(own))


def copy_with_another_token(model, folder):
    """Copy a model's directory, and swap the ids of the tokens `x` and `q` in the copy."""
    file = shutil.copytree(model, folder, dirs_exist_ok=True) / "tokenizer.json"
    file.write_bytes(file.read_bytes().replace(b'"x":', b"\0").replace(b'"q":', b'"x":').replace(b"\0", b'"q":'))
    return folder


PAIRS = [(target, own) for target in KINDS for own in KINDS if target != own]
