"""Chat templates in the manners of several model families, and a tokenizer that has their control tokens."""

import json
from pathlib import Path

from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

SPECIAL = (
    "<s>",
    "</s>",
    "<unk>",
    "<pad>",
    "<|im_start|>",
    "<|im_end|>",
    "<|begin_of_text|>",
    "<|start_header_id|>",
    "<|end_header_id|>",
    "<|eot_id|>",
    "[INST]",
    "[/INST]",
    "<|system|>",
    "<|user|>",
    "<|assistant|>",
    "<image>",
)
VISIBLE = ("<think>", "</think>", "<tool_call>", "</tool_call>", "<|turn|>")
"""Added tokens without the flag "special"."""

TEMPLATES = {
    "content as it is": (
        "{% for message in messages %}{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' "
        "+ '\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
    ),
    "trimmed, with a date": (
        "{{- bos_token }}\n"
        "{%- if tools is not none %}{{- raise_exception('no tools here') }}{%- endif %}\n"
        "{%- if not date_string is defined %}{%- set date_string = strftime_now('%d %b %Y') %}{%- endif %}\n"
        "{%- for message in messages %}\n"
        "    {{- '<|start_header_id|>' + message['role'] + '<|end_header_id|>\n\n' }}\n"
        "    {%- if loop.first %}{{- 'Today Date: ' + date_string + '\n\n' }}{%- endif %}\n"
        "    {{- message['content'] | trim + '<|eot_id|>' }}\n"
        "{%- endfor %}\n"
        "{%- if add_generation_prompt %}{{- '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{%- endif %}\n"
    ),
    "system text within the first user turn": (
        "{{ bos_token }}{% if messages[0]['role'] == 'system' %}{% set system = messages[0]['content'] %}"
        "{% set rest = messages[1:] %}{% else %}{% set system = '' %}{% set rest = messages %}{% endif %}"
        "{% for message in rest %}{% if (message['role'] == 'user') != (loop.index0 % 2 == 0) %}"
        "{{ raise_exception('roles must alternate') }}{% endif %}{% if message['role'] == 'user' %}"
        "{{ '[INST] ' + (system + '\n\n' if loop.first and system else '') + message['content'].strip() + ' [/INST]' }}"
        "{% else %}{% generation %}{{ ' ' + message['content'] | trim + ' ' + eos_token }}{% endgeneration %}"
        "{% endif %}{% endfor %}"
    ),
    "thoughts cut out of the history": (
        "{%- if documents %}{{- documents | tojson }}{%- endif %}{%- for message in messages %}"
        "{%- set content = message.content %}{%- if message.role == 'assistant' and '</think>' in content %}"
        "{%- set content = content.split('</think>')[-1].lstrip('\n') %}{%- endif %}"
        "{{- '<|im_start|>' ~ message.role ~ '\n' ~ content[:4000] ~ '<|im_end|>\n' }}{%- endfor %}"
        "{%- if add_generation_prompt %}{{- '<|im_start|>assistant\n<think>\n\n</think>\n\n' }}{%- endif %}"
    ),
    "role in bars, content as JSON": (
        "{% for message in messages %}{{ '<|' + message.role + '|>' }}\n{{ message.content | tojson }}{{ eos_token }}\n"
        "{% endfor %}{% if add_generation_prompt %}<|assistant|>\n{% endif %}{{ pad_token }}{{ image_token }}"
        "{{ unk_token }}{{ sep_token }}"
    ),
}

CONVERSATIONS = {
    "short": [{"role": "user", "content": "hello"}],
    "white space": [{"role": "system", "content": " Be kind.\n"}, {"role": "user", "content": "\n\n  he llo \t\n"}],
    "history": [
        {"role": "user", "content": "Is 1 < 2? <b>hello</b> <"},
        {"role": "assistant", "content": '<think>\nhello\n</think>\n\nYes, "1" <|'},
        {"role": "user", "content": '<tool>{"na\u00efve": \u4f60\u597d}</tool> [IN'},
    ],
}


def tokenizer_with_control_tokens() -> Tokenizer:
    """Bytes, a few merges, and added tokens."""
    merges = [("h", "e"), ("l", "l"), ("he", "ll"), ("hell", "o"), ("<", "|"), ("|", ">"), ("\u010a", "\u010a")]
    words = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *(left + right for left, right in merges)]
    tokenizer = Tokenizer(models.BPE(vocab={word: i for i, word in enumerate(words)}, merges=merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(SPECIAL))
    tokenizer.add_tokens([AddedToken(token, normalized=False, special=False) for token in VISIBLE])
    return tokenizer


def write_tokenizer(directory: Path, template: object, **config: object) -> Path:
    """The tokenizer files of a model directory."""
    tokenizer_with_control_tokens().save(str(directory / "tokenizer.json"))
    known = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "bos_token": "<s>",
        "eos_token": "</s>",
        "unk_token": "<unk>",
        "pad_token": "<pad>",
        "image_token": "<image>",
        "chat_template": template,
    }
    (directory / "tokenizer_config.json").write_text(json.dumps(known | config))
    return directory
