"""The format of Muse Glimmer and Muse Spark. The header of each message names who it is for:

     to=self<|message|>reasoning<|eom|><|start|>assistant to=user<|message|>the answer

Any other recipient is a function. Content for the user may come before calls.

`channels` has the parser and the grammar for all formats with message headers. This subclass says what Muse's headers
mean, and writes their rules in llguidance's Lark syntax, where `<[N]>` is the token with the id N.
"""

from collections.abc import Sequence

from dspark_spark.chat.channels import MESSAGE, START, ChannelReasoningParser, ChannelState
from dspark_spark.chat.reasoning import ParserState
from dspark_spark.chat.tools.formats import MUSE
from dspark_spark.chat.tools.grammar import selection_rules
from dspark_spark.chat.tools.selection import ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.tokenizer import ServingTokenizer

_TO_PREFIX = " to="
_USER_RECIPIENTS = ("user", "commentary")
_RESERVED_RECIPIENTS = ("self", *_USER_RECIPIENTS)


class MuseReasoningParser(ChannelReasoningParser):
    header_prefixes = (START, MESSAGE, _TO_PREFIX)
    reasoning_opening = f"{_TO_PREFIX}self{MESSAGE}"

    def __init__(self, tokenizer: ServingTokenizer) -> None:
        super().__init__(tokenizer, MUSE, "<|eom|>")

    def call_start(self, header: str) -> int:
        return -1 if _recipient(header) in _RESERVED_RECIPIENTS else header.find(MUSE.markers[0])

    def is_for_user(self, header: str) -> bool:
        return _recipient(header) in _USER_RECIPIENTS

    def is_last(self, header: str, state: ChannelState) -> bool:
        return state.has_answer_grammar

    def tokens_to_answer(
        self, state: ParserState, token: int, must_call: bool, names: Sequence[str]
    ) -> tuple[int, ...]:
        """Return the tokens that address the next message to the user, once the reasoning budget is spent.

        They replace a `token` that would address `self`, which means more reasoning. If a call is required, the grammar
        already forbids that. `names` are the functions that may be called.
        """
        if must_call or not isinstance(state, ChannelState) or "assistant" not in state.pending:
            return ()
        header = state.pending.partition("assistant")[2]
        header_with_token = header + self.piece(token)
        if not len(header) <= len(_TO_PREFIX) < len(header_with_token):
            return ()  # `token` is not the one that begins the recipient's name
        ids_to_user = self._ids(f"{_TO_PREFIX}user"[len(header) :])
        recipient = header_with_token[len(_TO_PREFIX) :]
        # A token such as `=s` may begin `self`, but also the name of a function such as `shell`.
        starts_reasoning = recipient == "self" or (
            "self".startswith(recipient) and not any(name.startswith(recipient) for name in names)
        )
        return ids_to_user if token == ids_to_user[0] or starts_reasoning else ()

    def header_rules(self, adapter: TemplateAdapter, selection: ToolSelection | None, has_answer: bool) -> list[str]:
        message = f"<[{self.ids[MESSAGE]}]>"
        next_header_start = f'<[{self.ids[START]}]> "assistant"'
        for tool in selection.allowed if selection else ():
            if tool.name in _RESERVED_RECIPIENTS:
                path = f"{tool.path}.name"
                raise bad_request(f"{path}: to this model {tool.name!r} names no function; rename it", path)
        rules = [] if selection is None else selection_rules(adapter, selection)
        if selection is not None and selection.required:
            return [
                *rules,
                f'start: "{_TO_PREFIX}" ("self" {message} | calls) | {next_header_start} "{_TO_PREFIX}" calls',
            ]
        names = ("self", "user") if has_answer else _RESERVED_RECIPIENTS
        recipients = [*(f'"{name}" {message}' for name in names), *(["calls"] if selection else [])]
        return [*rules, f'start: ({next_header_start})? ("{_TO_PREFIX}" ({" | ".join(recipients)}) | {message})']


def _recipient(header: str) -> str:
    return header.partition(_TO_PREFIX)[2] or "user"
