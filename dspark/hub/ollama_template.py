"""Chooses the chat template of an Ollama model: the one in its GGUF, or its TEMPLATE translated into Jinja.

The TEMPLATE of a model from Ollama's library restates the GGUF's template, which is the publisher's original, and so
has the tools' format that the model was trained on. That one stays. But a fine-tune's GGUF often keeps the template of
its base, while the TEMPLATE has the prompt on which it was trained. Rendering two short chats tells the cases apart.
"""

import re
from collections import Counter
from pathlib import Path

from dspark.models.config import ModelConfigError
from dspark.models.text import go_template
from dspark.models.text.chat_template import ChatTemplate, ChatTemplateError
from dspark.models.text.tokenizer import ChatTokenizer

_QUESTION = {"role": "user", "content": "Question2"}
_SAMPLE_CHATS = (
    [_QUESTION],
    [
        {"role": "system", "content": "System1"},
        {"role": "user", "content": "Question1"},
        {"role": "assistant", "content": "Answer1"},
        _QUESTION,
    ],
)
_WORD_OR_SIGN = re.compile(r"\w+|\S")


def obey(tokenizer: ChatTokenizer, go_source: str, name: str, gguf: Path) -> ChatTokenizer:
    """Return a tokenizer whose chats follow `go_source`, the TEMPLATE of the model `name`. Raises ModelConfigError."""
    if not go_source:
        return tokenizer
    try:
        template = ChatTemplate(go_template.to_jinja(go_source), {})
        prompts = [template.render(chat, add_generation_prompt=True) for chat in _SAMPLE_CHATS]
    except (ModelConfigError, ChatTemplateError) as error:
        raise ModelConfigError(
            f"the TEMPLATE of Ollama's {name} cannot be used ({error}): give the same template in Jinja with "
            f"--chat-template-file, or name {gguf} to use the template in that file"
        ) from None
    would_lose_tools = "tools" in tokenizer.template_source and ".Tools" not in go_source
    if _restates_own_template(tokenizer, prompts, would_lose_tools=would_lose_tools):
        return tokenizer
    # Ollama leaves BOS to the vocabulary, whereas a Jinja template writes it.
    first_ids = tokenizer.encode("a", add_special=True)[:1]
    bos = "".join(tokenizer.special_texts.get(token, "") for token in first_ids)
    needs_bos = bos == tokenizer.named_tokens.get("bos_token") and not prompts[0].startswith(bos)
    return tokenizer.with_template("{{ bos_token }}" + template.source if needs_bos else template.source)


def _restates_own_template(tokenizer: ChatTokenizer, prompts: list[str], *, would_lose_tools: bool) -> bool:
    """Return whether the GGUF's template writes all that the `prompts` of the sample chats have, in the same order.

    It may write more, such as BOS, a date or a default system prompt, and other white space.
    Ollama prefers the GGUF's template if only that has tools. So where the TEMPLATE `would_lose_tools`, it must write
    something of its own, and another order is not enough.
    """
    if prompts[0].strip() == _QUESTION["content"]:
        # A bare `{{ .Prompt }}` asks for no markup.
        return would_lose_tools
    verdicts = []
    for chat, prompt in zip(_SAMPLE_CHATS, prompts, strict=True):
        try:
            own_words = _WORD_OR_SIGN.findall(tokenizer.apply_chat_template(chat))
        except ChatTemplateError:  # there is no template, or it takes no system message
            continue
        words = _WORD_OR_SIGN.findall(prompt)
        if would_lose_tools:
            verdicts.append(Counter(words) <= Counter(own_words))
        else:
            remaining_words = iter(own_words)
            verdicts.append(all(word in remaining_words for word in words))
    return bool(verdicts) and all(verdicts)
