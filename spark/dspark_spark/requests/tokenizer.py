"""The interfaces through which the HTTP layer uses a tokenizer, so that it depends on no tokenizer library."""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any, Protocol

APPENDED = "appended"
"""The message key for a sequence of texts and special token ids that is appended to the message's content."""


class TextTokenizer(Protocol):
    """Converts text to token ids. `encode` runs in threads, so it must be thread-safe and should release the GIL."""

    @property
    def vocab_size(self) -> int:
        """Number of token ids; prompts given as ids are checked against it."""
        ...

    @property
    def max_token_bytes(self) -> int:
        """The most bytes of text that one token can stand for; longer texts are refused unread."""
        ...

    def encode(self, text: str, add_special: bool) -> list[int]:
        """Return the text's token ids. `add_special` adds BOS and the like, as the tokenizer is configured."""
        ...


class ServingTokenizer(TextTokenizer, Protocol):
    """Converts texts and chats to token ids, and ids back to text. `encode_chat` runs in threads too."""

    @property
    def eos_ids(self) -> tuple[int, ...]:
        """Ids that end a generation unless `ignore_eos`."""
        ...

    @property
    def special_texts(self) -> Mapping[int, str]:
        """The text of each special token, by id."""
        ...

    @property
    def named_tokens(self) -> Mapping[str, Any]:
        """The texts of `eos_token`, `bos_token` and the like."""
        ...

    @property
    def template_source(self) -> str:
        """The chat template; empty where there is none."""
        ...

    @property
    def default_system_prompt(self) -> str:
        """The system prompt of a chat that begins without one; empty where there is none."""
        ...

    def __hash__(self) -> int:
        """Return a hash, by which searches of the vocabulary are cached. The default hash will do."""
        ...

    def encode_after(self, mark: str, text: str) -> list[int]:
        """Return the ids of the special token `mark`, followed by `text`, in which special tokens count as text."""
        ...

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        """Return the concatenated bytes of the tokens. Special tokens have none."""
        ...

    def encode_chat(
        self, messages: Sequence[Mapping[str, Any]], *, add_generation_prompt: bool, add_special: bool, **more: Any
    ) -> list[int]:
        """Return the token ids of a conversation. Each message has `role` and `content`, and may have `APPENDED`.

        The text of a special token inside a message is tokenized as plain text. `more` holds the template's variables,
        and `continue_final_message`. Raises ValueError if the template refuses the messages.
        """
        ...

    def encode_chat_with_placeholders(
        self,
        id_by_placeholder: Mapping[str, int],
        /,
        messages: Sequence[Mapping[str, Any]],
        *,
        add_generation_prompt: bool,
        add_special: bool,
        **more: Any,
    ) -> list[int]:
        """Encode a conversation as `encode_chat` does, but give each placeholder in its text the caller's id."""
        ...


def decode_with_special(tokenizer: ServingTokenizer, ids: Sequence[int]) -> bytes:
    """Decode the ids to bytes, including the texts of special tokens, which `decode_bytes` skips."""
    special = tokenizer.special_texts
    return b"".join(
        "".join(special[token] for token in run).encode() if is_special else tokenizer.decode_bytes(tuple(run))
        for is_special, run in groupby(ids, special.__contains__)
    )
