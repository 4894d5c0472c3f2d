"""gpt-oss's harmony format. The header of each message names its channel:

    <|channel|>analysis<|message|>reasoning<|end|><|start|>assistant<|channel|>final<|message|>the answer

`commentary` is the channel of tool calls, whose header names the function, and of preambles that announce a call.

`channels` has the parser and the grammar for all formats with message headers. This subclass says what harmony's
headers mean, and writes their rules in llguidance's Lark syntax, where `<[N]>` is the token with the id N.
"""

import json
import re
from collections.abc import Sequence

from dspark_spark.chat.channels import MESSAGE, START, ChannelReasoningParser, ChannelState
from dspark_spark.chat.reasoning import ParserState
from dspark_spark.chat.tools.formats import HARMONY
from dspark_spark.chat.tools.selection import ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.requests.tokenizer import ServingTokenizer

CHANNEL = "<|channel|>"
END = "<|end|>"
_FUNCTION_RECIPIENT = HARMONY.markers[0]
_CONTENT_TYPE = r"/[A-Za-z][A-Za-z0-9_.+\/-]{0,31}/"
"""The content type in a call's header. The template writes `json`, but the model also writes `code` and others."""


class HarmonyReasoningParser(ChannelReasoningParser):
    header_prefixes = (START, CHANNEL, " to=")
    reasoning_opening = f"{CHANNEL}analysis{MESSAGE}"

    def __init__(self, tokenizer: ServingTokenizer) -> None:
        super().__init__(tokenizer, HARMONY, END, CHANNEL)
        self._final_ids = self._ids("final")
        self._commentary_ids = self._ids("commentary")

    def call_start(self, header: str) -> int:
        return header.find(_FUNCTION_RECIPIENT)

    def is_for_user(self, header: str) -> bool:
        return not (header.rpartition(CHANNEL)[2].startswith("analysis") or re.search(" to=(?!assistant)", header))

    def is_last(self, header: str, state: ChannelState) -> bool:
        return state.constrained and header.rpartition(CHANNEL)[2].startswith("final")

    def tokens_to_answer(
        self, state: ParserState, token: int, must_call: bool, names: Sequence[str]
    ) -> tuple[int, ...]:
        """Return the ids of the channel name that replaces `analysis` once the reasoning budget is spent, or ()."""
        channel_name_ids = self._commentary_ids if must_call else self._final_ids
        if not (isinstance(state, ChannelState) and state.pending.removesuffix(" ").endswith(CHANNEL)):
            return ()
        is_analysis = self.piece(token).removeprefix(" ").startswith("a")  # no other channel begins with "a"
        return channel_name_ids if token == channel_name_ids[0] or is_analysis else ()

    def header_rules(self, adapter: TemplateAdapter, selection: ToolSelection | None, has_answer: bool) -> list[str]:
        must_call = selection is not None and selection.required
        start_token, channel, constrain, message, end = (f"<[{self.ids[text]}]>" for text in HARMONY.tokens)
        role = f"{start_token} / ?assistant/"
        headers = [f"{channel} / ?analysis/ {message}"]
        rules = [f'kind: (" " TYPE)? (" "? {constrain} / {{0,2}}/ TYPE)? {message}', f"TYPE: {_CONTENT_TYPE}"]
        if not must_call:
            headers.append(f"{channel} / ?final/ kind")
        if selection is not None:
            if not has_answer and not must_call:
                headers.append(f"{channel} / ?commentary/ {message}")
            is_parallel = adapter.call_format.between is not None and selection.parallel is not False
            headers.append(f"call ({end} {role} call)*" if is_parallel else "call")
            # The model names the function after the channel, whereas its template names it before.
            recipient_literal = json.dumps(f" {_FUNCTION_RECIPIENT}")
            rules += [
                f"call: on {recipient_literal} named_last | {recipient_literal} named_first",
                f"on: {channel} (/ ?commentary/ | / ?analysis/)",
            ]
            for rule, between in (("named_last", ""), ("named_first", "on")):
                calls = (
                    f'{json.dumps(tool.name)} {between} kind " "? schema_{index}'
                    for index, tool in enumerate(selection.allowed)
                )
                rules.append(f"{rule}: {' | '.join(calls)}")
        return [*rules, f"start: ({role})? ({' | '.join(headers)})"]
