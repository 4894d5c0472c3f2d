"""Turns a conversation into a *job* for the engine: its prompt, its grammar, its reasoning budget and its stop rules.

Nothing here reads a socket or generates a token, so `dspark train` prepares logged requests with the same code.

`selection` is the request's tools, and `constraint` its structured output. `SchemaGaps` lists the schema keywords that
a grammar cannot enforce. `shown_tokens` are the special tokens that the detokenizer keeps for the output parser.
"""

import asyncio
from collections.abc import Awaitable, Sequence
from copy import replace

from msgspec import Struct, field

from dspark_spark.chat.channels import ChannelReasoningParser, message_grammar
from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.output_parser import OutputSpec
from dspark_spark.chat.reasoning import ANSWER, MarkerReasoningParser, Phase, ReasoningParser, RequestReasoning
from dspark_spark.chat.reasoning_budget import EFFORT_TOKENS, make_reasoning_budget, make_reopening_ban
from dspark_spark.chat.tools.custom_formats import add_format_checks
from dspark_spark.chat.tools.grammar import call_grammar, parameter_kinds
from dspark_spark.chat.tools.selection import ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import GrammarEngine, GrammarState, SamplingParams, SchemaCheck, SchemaGaps
from dspark_spark.http.tool_share import ToolShareWarning
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ContextOverflowError
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.prompts import Ids, TokenizedPrompt
from dspark_spark.requests.sampling_parameters import truncate_prompt
from dspark_spark.requests.structured import Constraint
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer

_MAX_TOOLS_COMPILED_EARLY = 512
"""More tools take many seconds to compile, and are likely to overflow the context. So their prompt is checked first."""


class ChatJob(Struct, frozen=True):
    """The engine's work for a request, how its output is parsed, and the request fields that have no effect."""

    prompts: Sequence[TokenizedPrompt]
    params: SamplingParams
    ignored_fields: Sequence[str]
    output_spec: OutputSpec = field(default_factory=OutputSpec)
    schema_checks: Sequence[SchemaCheck] = ()
    """The schemas that the grammar does not enforce in full."""


class ChatJobs(Struct, frozen=True):
    """Builds the jobs of one model. `reasoning_parser` is None if reasoning is not parsed."""

    engine: GrammarEngine
    tokenizer: ServingTokenizer
    adapter: TemplateAdapter
    reasoning_parser: ReasoningParser | None
    tool_share_warning: ToolShareWarning | None = None

    async def build(
        self,
        fields: GenerationFields,
        conversation: Conversation,
        params: SamplingParams,
        constraint: Constraint | None,
    ) -> ChatJob:
        """Return the job of a conversation whose images are prepared. Raises ApiError 400."""
        selection = conversation.selection
        rendering = asyncio.create_task(self._render_to_fit(fields, conversation, params, constraint))
        compiling = asyncio.create_task(self._compile_answer(selection, constraint, rendering))
        try:
            prompt = await rendering
            answer_grammar, gaps = await compiling
        finally:
            compiling.cancel()
        reasoning = self._reasoning_start(conversation, prompt.ids, constrained=constraint is not None)
        grammar, header_gaps = await self._allow_reasoning(answer_grammar, selection, reasoning)
        gaps += header_gaps
        budget_tokens, ignored_fields = self._reasoning_limit(fields, conversation, reasoning)
        tool_names = [tool.name for tool in selection.allowed] if selection else []
        must_call = selection is not None and selection.required
        token_forcer = make_reasoning_budget(reasoning, budget_tokens, must_call, tool_names, params.ignore_eos)
        limits_free_text = token_forcer is not None and token_forcer.has_limit and constraint is None
        output_spec = OutputSpec(reasoning=reasoning, budget=token_forcer if limits_free_text else None)
        shown_tokens = dict(params.shown_tokens)
        if selection is not None:
            gaps = await add_format_checks(self.engine, selection, gaps)
            call_format = self.adapter.call_format
            if constraint is not None:
                call_format = replace(call_format, first_only=True)  # later in a JSON answer, a marker is only a string
            kinds = await parameter_kinds(self.adapter, selection)
            output_spec = replace(output_spec, calls=call_format, selection=selection, kinds=kinds)
            shown_tokens |= self.adapter.shown_tokens
        shown_tokens |= reasoning.parser.special_markers if reasoning else {}
        stop_scope = output_spec.stop_scope if selection or reasoning else None
        params = replace(
            params,
            grammar=grammar,
            shown_tokens=shown_tokens,
            stop_scope=stop_scope,
            token_forcer=token_forcer,
            token_ban=make_reopening_ban(output_spec.budget, params.max_tokens, output_spec.calls),
        )
        return ChatJob([prompt], params, [*ignored_fields, *gaps.ignored], output_spec, gaps.checks)

    def _reasoning_limit(
        self, fields: GenerationFields, conversation: Conversation, reasoning: RequestReasoning | None
    ) -> tuple[int | None, list[str]]:
        """Return the reasoning budget in tokens, and the request fields that have no effect."""
        requested_limit = fields.reasoning_token_limit()
        effort_path, effort = conversation.effort
        ignored_fields = conversation.ignored(self.adapter)
        if self.reasoning_parser is None:
            if fields.thinking_token_budget is not None:
                ignored_fields = [*ignored_fields, "thinking_token_budget"]
            return None, ignored_fields
        if requested_limit is not None:
            return requested_limit, ignored_fields
        switches = self.adapter.switches
        enable_reasoning = switches.is_enabled(conversation.enable_reasoning, conversation.variables)
        if enable_reasoning is False and reasoning is not None and reasoning.start.phase is Phase.REASONING:
            return 0, ignored_fields  # the template has no switch, and opens reasoning regardless
        # A model whose template takes the effort was trained to follow it, and needs no budget.
        if effort in EFFORT_TOKENS and effort not in switches.efforts:
            return EFFORT_TOKENS[effort], [field_path for field_path in ignored_fields if field_path != effort_path]
        if enable_reasoning and switches.budget == 0:
            return None, ignored_fields  # the request overrides a server default that turns reasoning off
        return switches.budget, ignored_fields

    async def _render_to_fit(
        self,
        fields: GenerationFields,
        conversation: Conversation,
        params: SamplingParams,
        constraint: Constraint | None,
    ) -> TokenizedPrompt:
        prompt = await preparation.run(self.render, fields, conversation, params, constraint)
        if fields.truncate_prompt_tokens is None and len(prompt.ids) >= self.engine.max_context:
            raise ContextOverflowError(len(prompt.ids), self.engine.max_context)
        return prompt

    async def _compile_answer(
        self, selection: ToolSelection | None, constraint: Constraint | None, rendering: Awaitable[TokenizedPrompt]
    ) -> tuple[GrammarState | None, SchemaGaps]:
        """Compile the grammar of what follows the reasoning, and return it with what it does not enforce.

        This runs concurrently with `rendering`, since even a cached grammar needs a new matcher, which takes as long.
        """
        if selection is not None and not self.adapter.call_format.in_header:
            if len(selection.allowed) > _MAX_TOOLS_COMPILED_EARLY:
                await rendering
            return await call_grammar(self.engine, self.tokenizer, self.adapter, selection, constraint)
        if constraint is None:
            return None, SchemaGaps()
        compiled = await constraint.compile(self.engine)
        return compiled, compiled.gaps

    async def _allow_reasoning(
        self, answer_grammar: GrammarState | None, selection: ToolSelection | None, reasoning: RequestReasoning | None
    ) -> tuple[GrammarState | None, SchemaGaps]:
        """Return the grammar of the whole output, and what it does not enforce of the calls in message headers."""
        match reasoning:
            case RequestReasoning(ChannelReasoningParser() as channel_parser, start) if answer_grammar or selection:
                header_tools = selection if self.adapter.call_format.in_header else None
                return await message_grammar(
                    self.engine, channel_parser, start, self.adapter, header_tools, answer_grammar
                )
            case RequestReasoning(MarkerReasoningParser() as tag_parser, start) if answer_grammar:
                return tag_parser.wrap_grammar(start, answer_grammar), SchemaGaps()
        return answer_grammar, SchemaGaps()

    def render(
        self,
        fields: GenerationFields,
        conversation: Conversation,
        params: SamplingParams,
        constraint: Constraint | None,
    ) -> TokenizedPrompt:
        """Return the prompt alone, which needs no grammar to be compiled. Raises ApiError 400."""
        max_context = self.engine.max_context
        if constraint is not None:
            conversation = replace(conversation, answer_schema=constraint.schema)
        if conversation.drops_oldest:
            conversation = conversation.truncate_history(self.tokenizer, self.adapter, max_context, params)

        def render(variant: Conversation) -> TokenizedPrompt:
            limit = TextLimit(max_context, variant.param, fields.truncated_side())
            return variant.render(self.tokenizer, self.adapter, limit)

        prompt = render(conversation)
        if self.tool_share_warning is not None:
            self.tool_share_warning.check(conversation, len(prompt.ids), max_context, render)
        if fields.truncated_side() == "right":
            # The prompt's end decides whether the output begins inside reasoning, so it is truncated here already.
            return truncate_prompt(prompt, fields, params, max_context)
        return prompt

    def _reasoning_start(self, conversation: Conversation, prompt: Ids, constrained: bool) -> RequestReasoning | None:
        if self.reasoning_parser is None:
            return None
        call_format = self.adapter.call_format if conversation.selection else None
        if conversation.continues_reasoning(self.adapter):
            start = self.reasoning_parser.state_within_reasoning(constrained, call_format)
        else:
            continued_text = conversation.messages[-1]["content"] if conversation.continues else None
            start = self.reasoning_parser.initial_state(prompt, continued_text, constrained, call_format)
        return None if start is ANSWER else RequestReasoning(self.reasoning_parser, start)
