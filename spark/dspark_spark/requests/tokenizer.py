"""The interfaces through which the HTTP layer uses a tokenizer, so that it depends on no tokenizer library."""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any, Protocol

APPENDED = "appended"
"""The message key for what follows the content: texts, and ids of control tokens that the template leaves out."""


class TextTokenizer(Protocol):
    """Text to ids. `encode` runs in worker threads, must be thread-safe and should let go of the interpreter's lock."""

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
    """Text and chats to ids, and back. `encode_chat` runs in worker threads too."""

    @property
    def eos_ids(self) -> tuple[int, ...]:
        """Ids that end a generation unless `ignore_eos`."""
        ...

    @property
    def special_texts(self) -> Mapping[int, str]:
        """How the special tokens are spelled, by id."""
        ...

    @property
    def named_tokens(self) -> Mapping[str, Any]:
        """The spellings of `eos_token`, `bos_token` and the like."""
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
        """Return the ids of the control token `mark` and of `text`, whose control tokens count as plain text."""
        ...

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        """Return the concatenated bytes of the tokens. Special tokens have none."""
        ...

    def encode_chat(
        self, messages: Sequence[Mapping[str, Any]], *, add_generation_prompt: bool, add_special: bool, **more: Any
    ) -> list[int]:
        """Return the token ids of a conversation. Each message has `role` and `content`, and may have `APPENDED`.

        A control token that is spelled in a message is tokenized as plain text.

        `more` holds the variables of the template, and `continue_final_message`.

        Raises ValueError when the template refuses the messages (for example roles that do not alternate).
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


def spelled(tokenizer: ServingTokenizer, ids: Sequence[int]) -> bytes:
    """The text of the ids, special tokens included."""
    special = tokenizer.special_texts
    return b"".join(
        "".join(special[token] for token in run).encode() if is_special else tokenizer.decode_bytes(tuple(run))
        for is_special, run in groupby(ids, special.__contains__)
    )
