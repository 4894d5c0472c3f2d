"""Models whose thoughts and calls have a form of their own: how each writes them, and a template in its manner.

The templates are not the published ones. They keep what the endpoint must cope with, such as what they refuse.
"""

import json
from functools import cache

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models import tiny_hybrid
from dspark.sampling.guidance import GrammarCompiler
from tests.dspark.models.conversations import tokenizer_with_control_tokens

QUOTE = '<|"|>'
NEXT = "<|end|><|start|>assistant"
ENDS = ("</s>", "<|return|>", "<|call|>", "<|tool_response>")
SPECIAL = (
    *("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>", "<|tool_call|>"),
    *("<|channel>", "<channel|>", "<|tool_call>", "<tool_call|>", QUOTE, "[TOOL_CALLS]", "[ARGS]", "<|eom|>", *ENDS),
)
DSML = "\uff5cDSML\uff5c"
IN_TAGS = (DSML, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>", "<atem:invoke", "</atem:parameter>")
"""Special tokens in some vocabularies, and ordinary ones in others."""
MUSE_NEXT = "<|eom|><|start|>assistant"
_THOUGHT = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
_EACH = "{% for k, v in c.function.arguments | items %}"
_VALUE = "{{ v if v is string else v | tojson }}"
_TURNS = "{{ tools | tojson }}{% for m in messages %}"
TEMPLATES = {
    "granite": (
        "{% if tools and messages[0].role != 'system' %}Answer with <|tool_call|> and a list.{% endif %}"
        + _TURNS
        + "{{ m.role }}: {{ m.content }}</s>{% endfor %}"
    ),
    "mistral_v13": (
        _TURNS + "{{ m.content }}{% for c in m.tool_calls %}"
        "[TOOL_CALLS]{{ c.function.name }}[ARGS]{{ c.function.arguments | tojson }}{% endfor %}</s>{% endfor %}"
    ),
    "qwen3_coder": (
        _TURNS + "{{ m.content }}{% for c in m.tool_calls %}<tool_call>\n<function={{ c.function.name }}>\n"
        "{% for k, v in c.function.arguments | items %}<parameter={{ k }}>\n{{ v }}\n</parameter>\n{% endfor %}"
        "</function>\n</tool_call>{% endfor %}</s>{% endfor %}"
    ),
    "qwen3.5": tiny_hybrid.TEMPLATE,
    "gemma4": (
        _TURNS + "{% if m.reasoning_content %}<|channel>thought\n{{ m.reasoning_content }}<channel|>{% endif %}"
        "{% for c in m.tool_calls %}<|tool_call>call:{{ c.function.name }}{{ c.function.arguments | tojson }}"
        "<tool_call|>{% if m.content %}{{ raise_exception('the turn ends too early') }}{% endif %}{% endfor %}"
        "{% for r in m.tool_responses %}<|tool_response>response:{{ r.name }}{{ r.response }}{% endfor %}"
        "{{ m.content }}</s>{% endfor %}{% if enable_thinking is false %}<|channel>thought\n<channel|>{% endif %}"
    ),
    "harmony": (
        "Reasoning: {{ reasoning_effort | default('medium') }}"
        "{% for t in tools or () %}{% for p in t.function.parameters.properties.values() if p.enum %}"
        "{{ 'default: ' + p.default | default('') }}{% endfor %}{% endfor %}" + _TURNS + "{% if m.tool_calls %}"
        "{% if m.content and m.thinking %}{{ raise_exception('not both') }}{% endif %}"
        "{% set f = m.tool_calls[0].function %}{{ m.content or m.thinking }}<|start|>assistant"
        " to=functions.{{ f.name }}<|channel|>commentary json<|message|>{{ f.arguments | tojson }}<|call|>"
        "{% else %}<|start|>{{ m.role }}<|message|>{{ m.content }}<|end|>{% endif %}{% endfor %}<|start|>assistant"
    ),
    "glm": (
        _TURNS
        + _THOUGHT
        + "{{ m.content }}{% for c in m.tool_calls %}<tool_call>{{ c.function.name }}"
        + _EACH
        + "<arg_key>{{ k }}</arg_key><arg_value>"
        + _VALUE
        + "</arg_value>{% endfor %}</tool_call>{% endfor %}</s>"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '</think>' if enable_thinking is false else '<think>' }}{% endif %}"
    ),
    "deepseek_v4": (
        "{% if reasoning_effort in ('high', 'max') %}Effort: {{ reasoning_effort }}.{% endif %}"
        + _TURNS
        + _THOUGHT
        + "{{ m.content }}{% if m.tool_calls %}{{ '\n\n' }}<@tool_calls>\n{% for c in m.tool_calls %}"
        '<@invoke name="{{ c.function.name }}">\n'
        + _EACH
        + '<@parameter name="{{ k }}" string="{{ (v is string) | tojson }}">'
        + _VALUE
        + "</@parameter>\n{% endfor %}"
        "</@invoke>\n{% endfor %}</@tool_calls>{% endif %}</s>{% endfor %}"
        "{% if add_generation_prompt %}{{ '</think>' if thinking is false else '<think>' }}{% endif %}"
    ).replace("@", DSML),
    "muse": (
        "Reasoning: {{ reasoning_strength | default('high') }}" + _TURNS + "{% if m.reasoning_content %}"
        "<|start|>assistant to=self<|message|>{{ m.reasoning_content }}<|eom|>{% endif %}{% for c in m.tool_calls %}"
        "<|start|>assistant to={{ c.function.name }}<|message|><atem:function_calls>\n"
        '<atem:invoke name="{{ c.function.name }}">\n'
        + _EACH
        + '<atem:parameter name="{{ k }}">'
        + _VALUE
        + "</atem:parameter>\n{% endfor %}</atem:invoke>\n</atem:function_calls>"
        "{{ '</s>' if loop.last else '<|eom|>' }}"
        "{% else %}<|start|>{{ m.role }}<|message|>{{ m.content }}</s>{% endfor %}{% endfor %}"
        "{% if add_generation_prompt %}<|start|>assistant{% endif %}"
    ),
}
TEMPLATES |= {f"{name} in special tokens": TEMPLATES[name] for name in ("glm", "deepseek_v4", "muse")}
REASONING_FAMILIES = [name for name in TEMPLATES if name not in ("granite", "mistral_v13", "qwen3_coder")]


def tokenizer_of(template, special=False):
    """All have the same vocabulary. special: so are the tokens `IN_TAGS`."""
    inner = tokenizer_with_control_tokens()
    inner.add_special_tokens(list(SPECIAL))
    (inner.add_special_tokens if special else inner.add_tokens)(list(IN_TAGS))
    return ChatTokenizer(
        inner,
        template,
        special_tokens={"bos_token": "<s>", "eos_token": "</s>"},
        eos_ids=[*map(inner.token_to_id, ENDS)],
    )


@cache
def compiler_of(special=False):
    vocabulary = tokenizer_of("", special)
    return GrammarCompiler(vocabulary, vocabulary.vocab_size)


def _json(value):
    return json.dumps(value, ensure_ascii=False)


def _gemma(value):
    if isinstance(value, dict):
        return "{" + ",".join(f"{key}:{_gemma(item)}" for key, item in sorted(value.items())) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(_gemma, value))}]"
    return QUOTE + value + QUOTE if isinstance(value, str) else _json(value)


def _xml(name, arguments):
    values = {key: _json(value) if isinstance(value, list | dict) else value for key, value in arguments.items()}
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def _tagged(parameter, arguments):
    """Format the arguments. `parameter` has places for the key, the value, and whether that is a string."""
    texts = {key: value if isinstance(value, str) else _json(value) for key, value in arguments.items()}
    return "".join(parameter.format(key, text, _json(text is arguments[key])) for key, text in texts.items())


def _muse(thought, words, calls):
    messages = [f" to={to}<|message|>{text}" for to, text in (("self", thought), ("user", words)) if text]
    for name, arguments in calls:
        values = _tagged('<atem:parameter name="{}">{}</atem:parameter>\n', arguments)
        call = f'<atem:function_calls>\n<atem:invoke name="{name}">\n{values}</atem:invoke>\n</atem:function_calls>'
        messages.append(f" to={name}<|message|>{call}")
    return MUSE_NEXT.join(messages) + "</s>"


def _deepseek(calls):
    parameter = f'<{DSML}parameter name="{{0}}" string="{{2}}">{{1}}</{DSML}parameter>\n'
    made = (f'<{DSML}invoke name="{name}">\n{_tagged(parameter, values)}</{DSML}invoke>\n' for name, values in calls)
    return f"\n\n<{DSML}tool_calls>\n{''.join(made)}</{DSML}tool_calls>" if calls else ""


def written(family, thought="", words="", calls=()):
    """An answer as the model writes it, with its end. calls: names with arguments."""
    family = family.removesuffix(" in special tokens")
    if family == "muse":
        return _muse(thought, words, calls)
    if family == "deepseek_v4":
        return f"{thought}</think>{words}{_deepseek(calls)}</s>"
    if family == "glm":
        parameter = "<arg_key>{}</arg_key><arg_value>{}</arg_value>"
        made = "".join(f"<tool_call>{name}{_tagged(parameter, values)}</tool_call>" for name, values in calls)
        return f"{thought}</think>{words}{made}</s>"
    if family == "harmony":
        messages = [f"<|channel|>analysis<|message|>{thought}"] if thought else []
        messages += [f"<|channel|>{'commentary' if calls else 'final'}<|message|>{words}"] if words else []
        header = "<|channel|>commentary to=functions.{} <|constrain|>json<|message|>"
        messages += [header.format(name) + _json(arguments) for name, arguments in calls]
        return NEXT.join(messages) + ("<|call|>" if calls else "<|return|>")
    if family == "gemma4":
        before = f"<|channel>thought\n{thought}<channel|>" if thought else ""
        made = "".join(f"<|tool_call>call:{name}{_gemma(arguments)}<tool_call|>" for name, arguments in calls)
        return before + words + made + ("<|tool_response>" if calls else "</s>")
    if family == "qwen3.5":  # its prompt has opened the thought
        return f"{thought}</think>\n\n" + written("qwen3_coder", "", words, calls)
    listed = _json([{"name": name, "arguments": arguments} for name, arguments in calls])
    made = {
        "granite": f"<|tool_call|>{listed}" if calls else "",
        "mistral_v13": "".join(f"[TOOL_CALLS]{name}[ARGS]{_json(arguments)}" for name, arguments in calls),
        "qwen3_coder": "\n".join(_xml(*call) for call in calls),
    }
    return f"{words}{made[family]}</s>"
