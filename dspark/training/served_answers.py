"""Prepares and decodes the answers of a drafter's training corpus as the server would, but without a server.

A drafter should learn the text that it will see in serving. So each answer has the server's prompt, grammar, reasoning
budget and stop conditions. Only the temperature is the corpus's own, and `top_p` and `top_k` are not applied.
"""

import asyncio
from collections.abc import Mapping
from copy import replace

import numpy as np
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.grammar import CompiledGrammar, GrammarError, GrammarSpec, SubstitutedToken
from dspark.sampling.guidance import GrammarCompiler
from dspark.training.api_requests import ApiRequest
from dspark.training.scripts import whole_sentences
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.engine.api import GenerateRequest
from dspark_spark.engine.sequence import after_replacement, make_initial_edits
from dspark_spark.engine.text import TextStream
from dspark_spark.http.chat_jobs import ChatJobs
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH
from dspark_spark.requests.defaults import read_defaults
from dspark_spark.requests.sampling_parameters import engine_requests, sampling_params, truncate_prompt
from dspark_spark.requests.structured import constraint_of

_NO_REASONING_BUDGET = -1


class ServedAnswer:
    """An answer that is being generated. `is_cut` says that `max_tokens` has ended it before a server would have.

    `question` is the last message if that is a user's, and otherwise empty.
    """

    def __init__(
        self,
        request: GenerateRequest,
        question: str,
        output_spec: OutputSpec,
        tokenizer: ChatTokenizer,
        vocab: int,
        max_tokens: int,
    ) -> None:
        self.question = question
        self.prompt = list(request.prompt_ids)
        self.is_finished = False
        self.is_cut = False
        self._is_limit_below_request = max_tokens < request.params.max_tokens
        params = replace(request.params, max_tokens=min(max_tokens, request.params.max_tokens))
        self._text = TextStream(tokenizer, params, tokenizer.eos_ids)
        self._edits = make_initial_edits(request, tokenizer.eos_ids, vocab)
        self._forcer = params.token_forcer
        self._output_spec = output_spec
        self._pieces: list[str] = []

    def edit_logits(self, logits: Tensor) -> None:
        """Apply the request's grammar, bans and penalties to the next token's logits. Raises GrammarError."""
        if self._edits is None:
            return
        edited = self._edits.edit(logits.cpu().numpy())
        if not np.isfinite(edited.max()):
            raise GrammarError("its grammar and its bans allow no further token")
        logits.copy_(logits.new_tensor(edited))

    def commit(self, token: int) -> int:
        """Take the sampled token, and return it or the token that is forced in its place. Raises GrammarError."""
        if self._forcer is not None and (forced_token := self._forcer.substitute(token)) != token:
            self._forcer, self._edits = after_replacement(self._forcer, self._edits, token, self._text.token_count)
            token = forced_token
        if self._edits is not None:
            edits = self._edits.after(token)
            if isinstance(edits.grammar, SubstitutedToken):
                token = edits.grammar.token
                edits = self._edits.after(token)
            self._edits = edits
        if self._forcer is not None:
            self._forcer = self._forcer.after(token)
        text_update = self._text.push([token])
        self._pieces.append(text_update.text)
        self.is_finished = text_update.finish_reason is not None
        self.is_cut = text_update.finish_reason == FINISH_LENGTH and self._is_limit_below_request
        return token

    def text(self) -> str:
        """Return what a client would send back in the next turn, which has no reasoning."""
        content = OutputParser(self._output_spec).push("".join(self._pieces), is_last=True).content
        return whole_sentences(content) if self.is_cut else content


class _Grammars:
    """The `GrammarEngine` of a target without a server."""

    def __init__(self, tokenizer: ChatTokenizer, target: DecoderConfig) -> None:
        self.max_context = target.max_context
        self._tokenizer = tokenizer
        self._vocab_size = target.vocab_size
        self._compiler: GrammarCompiler | None = None

    async def compile_grammar(self, spec: GrammarSpec) -> CompiledGrammar:
        if self._compiler is None:  # indexing the vocabulary takes time and memory
            self._compiler = GrammarCompiler(self._tokenizer, self._vocab_size)
        return self._compiler.compile(spec)


class ServedChats:
    """Prepares requests for one target.

    `template_kwargs` is the server's `--default-chat-template-kwargs`. `generation_config` holds the model's own
    defaults, such as a penalty, for the parameters that a request leaves out. Raises UserError if they are invalid.
    """

    def __init__(
        self,
        tokenizer: ChatTokenizer,
        target: DecoderConfig,
        template_kwargs: str = "{}",
        generation_config: Mapping[str, object] | None = None,
    ) -> None:
        chat_format = detect_chat_format(tokenizer, None, template_kwargs, _NO_REASONING_BUDGET)
        self.tokenizer = tokenizer
        self.can_reason = chat_format.reasoning_parser is not None
        self._target = target
        self._defaults = read_defaults(generation_config or {}, "the target's generation config")
        self._jobs = ChatJobs(
            _Grammars(tokenizer, target), tokenizer, chat_format.adapter, chat_format.reasoning_parser
        )

    def encode_prompt(self, request: ApiRequest) -> tuple[int, ...]:
        """Return the request's prompt, without compiling its grammar. Raises ApiError."""
        fields, conversation = request.parse()
        max_context = self._target.max_context
        params = sampling_params(fields, self.tokenizer, self._defaults, max_context)
        prompt = self._jobs.render(fields, conversation, params, constraint_of(fields))
        return truncate_prompt(prompt, fields, params, max_context).ids

    def begin_answer(self, request: ApiRequest, max_tokens: int) -> ServedAnswer:
        """Return the request's answer before its first token. Raises ApiError and GrammarError."""
        fields, conversation = request.parse()
        max_context = self._target.max_context
        params = sampling_params(fields, self.tokenizer, self._defaults, max_context)
        job = asyncio.run(self._jobs.build(fields, conversation, params, constraint_of(fields)))
        # The corpus has its own temperatures, which a request's acceptance mode might not allow.
        fields = fields.model_copy(update={"dspark_lane": None})
        generation = engine_requests(fields, job.prompts, job.params, max_context, name="corpus", scope="")[0]
        last_message = conversation.messages[-1]
        question = last_message["content"] if last_message["role"] == "user" else ""
        return ServedAnswer(generation, question, job.output_spec, self.tokenizer, self._target.vocab_size, max_tokens)
