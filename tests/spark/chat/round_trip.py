"""Judges a chat template: a scripted model says what the template itself writes, and the real endpoint must parse it.

Templates come without their vocabularies, so one is made of the marks that they write. The model's text is cut out of
the rendered conversation by rules of this module, and not by the derivation's.
"""

import json
import re
from contextlib import suppress
from functools import partial
from itertools import product
from os.path import commonprefix

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.messages import plain_call
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.tokenizer import decode_with_special
from tests.dspark.models.conversations import tokenizer_with_control_tokens
from tests.spark.chat import families
from tests.spark.chat.scripted import Model, from_chat
from tests.spark.http.conftest import running_endpoint

CONTROL = r"<[|\uff5c][^<>\s]+>|<[^<>\s]+\|>|\[/?[A-Z_]{4,}\]"
TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>", "]<]minimax[>[", *families.IN_TAGS)
ENDS = (
    *("</s>", "<|call|>", "<|return|>", "<|tool_response>", "<|eot|>", "<|eot_id|>", "<|eom_id|>", "<|im_end|>"),
    *("<\uff5cend\u2581of\u2581sentence\uff5c>", "<seed:eos>", "<|END_OF_TURN_TOKEN|>", "<|end_of_msg|>", "[e~["),
    *("<end_of_sentence>", "<|content_model_end_sampling|>", "<|calls|>", "<|end_of_text|>", "<|role_end|>"),
    *("<end_of_turn>", "<turn|>", "<sep>", "</assistant>", "<SPECIAL_12>", "<|ifm|im_end|>"),
    "<\uff5chy_eos:opensource\uff5c>",
)
"""The EOS tokens, which a model's other files would name."""
QUESTION, THOUGHT, WORDS = "What is there?", "Let me look.", "Nothing much."
PROPERTIES = {
    "path": {"type": "string"},
    "code": {"type": "string"},
    "depth": {"type": "integer"},
    "hidden": {"type": "boolean"},
    "skip": {"type": "array", "items": {"type": "string"}},
    "order": {"type": "object", "properties": {"by": {"type": "string", "description": "by"}}},
}
PARAMETERS = {"type": "object", "properties": {key: one | {"description": key} for key, one in PROPERTIES.items()}}
NAMES = ("list_files", "list")
TOOLS = [
    {"type": "function", "function": {"name": one, "description": "Lists.", "parameters": PARAMETERS}} for one in NAMES
]
AWKWARD = {"path": "a \"é\" <b> & 'c'\\\n}", "code": "12", "depth": 2, "hidden": True, "skip": ["x", "]y"]}
CALLS = [("list_files", AWKWARD | {"order": {"by": "size"}}), ("list", {})]
MASKED_TURN_END = "the grammar wants an EOS token in place of the text that ends the template's turns"
ASKED = [{"role": "user", "content": QUESTION}]
THOUGHTFUL = {"role": "assistant"} | dict.fromkeys(("reasoning_content", "reasoning", "thinking"), THOUGHT)


class Judge:
    """With `special`, tags such as `<tool_call>` are special tokens, and otherwise ordinary ones."""

    def __init__(self, sources, special, more_special=(), more_ordinary=()):
        self.special, self.inner = special, tokenizer_with_control_tokens()
        self.inner.add_special_tokens(sorted({*families.SPECIAL, *ENDS, *re.findall(CONTROL, " ".join(sources))}))
        (self.inner.add_special_tokens if special else self.inner.add_tokens)(list(TAGS))
        self.inner.add_special_tokens(list(more_special))
        self.inner.add_tokens(list(more_ordinary))
        self.compiler = GrammarCompiler(self.tokenizer(""), self.inner.get_vocab_size())

    def tokenizer(self, source):
        named = {"bos_token": "<s>", "eos_token": "</s>"}
        return ChatTokenizer(
            self.inner, source, special_tokens=named, eos_ids=[*map(self.inner.token_to_id, ends_of(source))]
        )

    def verdict(self, source):
        """Return the verdict on a template, with its format, warning or fault.

        "parsed" means that the template's own calls came back. "parsed, no calls" is for a template that writes none,
        whose answers came back, as did calls in the form that its prompt asks for. "unjudged" is for one that writes
        calls which this module cannot cut out.
        """
        tokenizer = self.tokenizer(source)
        chat_format = detect_chat_format(tokenizer, None, "{}", -1)
        if chat_format.warnings:
            return "warned of", "; ".join(re.split(r" that |\(", one)[0][18:] for one in chat_format.warnings)
        adapter = chat_format.adapter
        if self.special and not (adapter.lists_tools or adapter.writes_calls):
            return "parsed", ""  # the server's own explanation spells the tags, and the other judge has that case
        has_own_calls = _with_answer(tokenizer, "", CALLS[:1]) is not None
        if not has_own_calls and (adapter.writes_calls or _shows_arguments(tokenizer)):
            return "unjudged", f"{adapter.call_format.name} (no rendering of a call is usable as a script)"
        write = partial(own_text, tokenizer, adapter.call_format.name)
        # The template decides whether there are two calls, not the format that the server has found.
        has_two = adapter.writes_calls and len(re.findall(r"\blist\b", write("", CALLS) or "")) > 0
        calls = CALLS if has_two else CALLS[:1]
        has_escapes = not re.search(f"=['\"]{re.escape(AWKWARD['path'])}", write("", calls))
        if not has_escapes:  # its text for quotes and backslashes would be ambiguous
            calls = [(NAMES[0], calls[0][1] | {"path": "a \u00e9 <b> & (c)\n}"}), *calls[1:]]
        answers = [("", calls, "auto"), ("", calls, "required"), (WORDS, [], "auto"), (WORDS, [], "none")]
        if adapter.writes_calls and NAMES[0] in (write(WORDS, calls) or "").partition(WORDS)[2]:
            answers.append((WORDS, calls, "auto"))
        if fault := self._find_fault(tokenizer, write, answers):
            return "partly" if fault == MASKED_TURN_END else "wrong", fault
        if not has_own_calls:
            return "parsed, no calls", adapter.call_format.name
        detail = "" if has_two else " (one call)"
        return "parsed", adapter.call_format.name + detail + ("" if has_escapes else " (the template escapes nothing)")

    def _find_fault(self, tokenizer, write, answers):
        """Send each answer through the endpoint token by token, and describe the first that does not come back."""
        variables = reasoning_on(tokenizer.template_source)
        with running_endpoint(EndpointSettings(), None, tokenizer, self.compiler) as endpoint:
            model = Model(endpoint)
            model.engine.max_context = 99_999
            ask = partial(from_chat, model, True, tools=TOOLS, messages=ASKED)
            if (text := _without_thought(tokenizer)) is not None:
                model.says(text, 1)
                thought, content, _ = ask()
                if (thought.strip(), content.strip()) != ("", WORDS):
                    return f"{text!r} is read as {(thought, content)}"
            turn_end = write(WORDS, []).partition(WORDS)[2]
            # If calls begin with that text, the grammar has not masked it, but forces a call after it.
            begins_calls = turn_end.removesuffix("</s>") in write("", CALLS[:1]).partition(NAMES[0])[0]
            is_turn_end_masked = False
            for words, made, choice in answers:
                text = write(words, made)
                model.says(text, 1)
                thought, content, parsed = ask(tool_choice=choice, chat_template_kwargs=variables)
                if (thought.strip(), content.strip(), parsed) != (THOUGHT if THOUGHT in text else "", words, made):
                    return f"{text!r} is read as {(thought, content, parsed)}"
                if choice != "none" and not model.allows(text):
                    if begins_calls or not model.allows(f"{text.removesuffix(turn_end)}</s>"):
                        return f"{text!r} is masked under {choice!r}"
                    is_turn_end_masked = True
        return MASKED_TURN_END if is_turn_end_masked else None


def ends_of(source):
    """Return a template's EOS tokens. That of Phi-3 and Apriel ends only one message in other formats."""
    return [*ENDS, "<|end|>"] if "<|assistant|>" in source else ENDS


def reasoning_on(source):
    """Return the variables that turn reasoning on. Hy3 has only an effort, which is `no_think` by default."""
    switches = ["enable_thinking", *(["thinking"] if "if not thinking" in source else [])]
    return dict.fromkeys(switches, True) | ({"reasoning_effort": "high"} if "'no_think'" in source else {})


def _without_thought(tokenizer):
    """Return what the template writes for an answer without a thought, if that can follow its default prompt."""
    prompt = _after_question(tokenizer, reasons=False)
    whole = _after_question(tokenizer, {"role": "assistant", "content": WORDS}, reasons=False) or ""
    # After an open `<think>`, Nemotron Nano's template writes a last message as a thought to be continued.
    if not whole.startswith(prompt) or (prompt.rstrip().endswith("<think>") and "</think>" not in whole):
        return None
    return _until_end(tokenizer, whole.removeprefix(prompt))


def _until_end(tokenizer, text):
    return re.split("|".join(map(re.escape, ends_of(tokenizer.template_source))), text)[0] + "</s>"


def _after_question(tokenizer, *said, reasons=True):
    """Render the question with an answer or as a prompt. Return None if the template refuses."""
    variables = {"add_generation_prompt": not said, "tools": TOOLS}
    variables |= reasoning_on(tokenizer.template_source) if reasons else {}
    with suppress(ValueError):
        ids = tokenizer.encode_chat([*ASKED, *said], **variables)
        return decode_with_special(tokenizer, ids).decode().rpartition(QUESTION)[2]
    return None


def _renderings(tokenizer, words, calls):
    """Render an answer with calls in each shape that the template takes."""
    for id_form, convert in product(("{1}" * 9, "functions.{}:{}"), (dict, partial(json.dumps, ensure_ascii=False))):
        made = [plain_call(id_form.format(name, n), name, convert(values)) for n, (name, values) in enumerate(calls, 3)]
        for content in (words,) if words else (None, ""):
            if text := _after_question(tokenizer, THOUGHTFUL | {"content": content, "tool_calls": made}):
                yield text


def _shows_arguments(tokenizer):
    return any("a_rare_path" in text for text in _renderings(tokenizer, "", [(NAMES[0], {"path": "a_rare_path"})]))


def _with_answer(tokenizer, words, calls):
    """Render an answer in the first shape in which the template writes its calls."""
    if not calls:
        return _after_question(tokenizer, THOUGHTFUL | {"content": words})
    for text in _renderings(tokenizer, words, calls):
        if NAMES[0] in text and "None" not in text and repr(calls[0][1]) not in text:
            return text
    return None


def own_text(tokenizer, call_format, words, calls):
    """Return what the template writes for such an answer after its own prompt, up to the end of the turn."""
    prompt, whole = _after_question(tokenizer), _with_answer(tokenizer, words, calls)
    if whole is None:
        if words or len(calls) > 1:
            return None
        # It leaves calls out, and the model writes them as the prompt explains.
        listed = families.written("granite", calls=calls).removesuffix("</s>")
        if call_format == "lfm2":
            [(name, values)] = calls
            arguments = ", ".join(f"{key}={value!r}" for key, value in values.items())
            listed = f"<|tool_call_start|>[{name}({arguments})]<|tool_call_end|>"
        hermes = f"<tool_call>\n{listed.partition('[')[2][:-1]}\n</tool_call>"
        return own_text(tokenizer, call_format, WORDS, []).replace(
            WORDS, listed if call_format in ("granite", "lfm2") else hermes
        )
    before, opens, _ = prompt.partition("<think>")
    # Some templates open the reasoning only in the prompt.
    shared = prompt if whole.startswith(prompt) else before if opens else commonprefix([prompt, whole])  # noqa: RUF071
    assert whole.startswith(shared), (prompt, whole)
    text = whole.removeprefix(shared)
    if opens and THOUGHT not in text:  # it keeps no thought of an earlier answer
        text = f"{THOUGHT}\n</think>\n\n{text.removeprefix('<think>').removeprefix('</think>')}"
    return _until_end(tokenizer, text)
