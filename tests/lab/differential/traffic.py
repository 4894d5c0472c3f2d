"""Draws a server's options and its clients' requests. A value that a list repeats is drawn more often."""

from copy import replace

from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from tests.lab.differential.server import Configuration
from tests.support.scripted_images import ScriptedImage, assemble, disassemble, truncate

LETTER_IDS = range(64, 90)
ASSISTANT_HEADER_IDS = (1, 2, 3)
FORCING_GRAMMAR = GrammarSpec("regex", "([a-v]{3}-0123456789012345678-){9}")
"""A grammar in which free tokens alternate with long runs of forced ones."""
IMAGE_GRIDS = ([(3, 2)], [(7, 10)], [(8, 8), (4, 4), (4, 4)], [(20, 14)])
"""The tiles of each size of image. The last is longer than a prefill chunk."""
UNROUNDED_LLAMA_CPP = {"cache_type_k": "f32", "cache_type_v": "f32", "flash_attn": "off"}


def draw_configuration(random, model, target, speculative, prefix_folder, is_crowded):
    """Return options under which slots, KV pool and RAM tier are often too small for the traffic.

    With `is_crowded`, several slots always compete for the smallest KV pool, and the prefix cache has all its tiers.
    """
    context = random.choice(model.contexts)
    ram_tier_gib = random.choice([0, 0.0004, 0.0015, 0.1])
    has_disk_tier = ram_tier_gib > 0.001 and random.random() < 0.7 and model.takes_disk_tier
    precision = {"kv_cache_dtype": random.choice(["auto", "int8"])} if model.engine == "packed" else UNROUNDED_LLAMA_CPP
    if model.takes_draft_window and not model.uses_prompt_lookup:
        speculative = speculative | {"draft_reach": random.choice([0, 0, 64, 256])}
    options = ModelOptions(
        target,
        engine=model.engine,
        dtype="packed",
        threads=1,
        slots=random.choice([1, 2, 3, 5]),
        max_context=context,
        kv_cache_tokens=random.choice([context, context, context * 3 // 2, AUTO]),
        prefix_cache_gib=ram_tier_gib,
        prefix_cache_dir=prefix_folder if has_disk_tier else None,
        **precision,
    )
    if is_crowded:
        options = replace(
            options, slots=3, kv_cache_tokens=context, prefix_cache_gib=0.1, prefix_cache_dir=prefix_folder
        )
    return Configuration(
        options=options,
        speculative=speculative,
        request_groups=random.choice(["1", "1", "2"]),
        adaptive_depth=random.random() < 0.5,
        remember_answers=random.random() < 0.5,
        ranks=model.ranks,
        embedding_budget_bytes=random.choice([0, 1 << 20]),
    )


class Clients:
    """Clients that continue, repeat, edit and cancel chats. `history` has all answers, also those before a restart."""

    def __init__(self, random, server, history, sends_images=False):
        self._random = random
        self._server = server
        self._history = history
        self._sends_images = sends_images
        self._grammars = GrammarCompiler(server.tokenizer, server.engine.model.description.vocab_size)

    def send(self, prompt_count):
        """Send prompts at random intervals, and wait for all answers."""
        random = self._random
        server = self._server
        for _ in range(prompt_count):
            self._submit_prompt()
            server.run(max_steps=random.choice([0, 1, 2, 3, 5, 9, 25, 80]))
            if server.engine.link and random.random() < 0.08:
                server.drop_link()
            if random.random() < 0.25:
                server.runner.cancel(random.choice(self._history[-3:]).request.request_id)
        server.run_until_idle()

    def _submit_prompt(self):
        random = self._random
        earlier = random.choice(self._history[-8:]) if self._history and random.random() < 0.85 else None
        prompt, images = assemble(self._draw_prompt(earlier))
        lane = random.choice(["greedy", "greedy", "match", "ratio"])
        params = self._draw_params(temperature=0.0 if lane == "greedy" else 0.9, may_score=not images)
        fields = {
            "images": images,
            "lane": lane,
            "speculate": random.random() < 0.9,
            "priority": random.choice([0, 0, 0, -1, 1]),
            "cache_salt": "usual" if random.random() < 0.8 else "other",
            "prediction": tuple(earlier.ids) if earlier and earlier.request.prompt_ids == prompt else (),
        }
        for choice in range(random.choice([1, 1, 1, 3])):
            request = GenerateRequest(f"request {len(self._history)}", prompt, params, choice=choice, **fields)
            self._history.append(self._server.submit(request))

    def _draw_prompt(self, earlier):
        """Return the tokens and images of a prefix of the `earlier` chat, usually with a new message after it."""
        random = self._random
        context = self._server.engine.settings.max_context
        prompt = []
        if earlier:
            without_answer = disassemble(earlier.request.prompt_ids, earlier.request.images)
            chat = [*without_answer, *earlier.ids]
            without_reasoning_marker = without_answer[:-2]
            before_an_edit = chat[: random.randint(0, len(chat))]
            prompt = random.choice([chat, chat, without_answer, without_reasoning_marker, before_an_edit])
            prompt = self._edit_images(prompt)
        if not prompt or random.random() < 0.85:
            message = random.choices(LETTER_IDS, k=random.choice([3, 20, 90, context // 3, context // 2]))
            if self._sends_images and random.random() < 0.35:
                message.insert(random.choice([0, len(message) // 2, len(message)]), self._draw_image())
            prompt = [*prompt, *message, min(self._server.tokenizer.eos_ids), *ASSISTANT_HEADER_IDS]
        return truncate(prompt, context - random.choice([2, 30, 120]))

    def _draw_image(self):
        """Return one of a few images, so that the same one comes again in other places."""
        return self._server.encoder.image(self._random.randrange(3), *self._random.choice(IMAGE_GRIDS))

    def _edit_images(self, prompt):
        """Send the images again, as a client does. Sometimes replace the last, or end the prompt with it."""
        encoder = self._server.encoder
        prompt = [replace(part, encoder=encoder) if isinstance(part, ScriptedImage) else part for part in prompt]
        places = [index for index, part in enumerate(prompt) if isinstance(part, ScriptedImage)]
        edit = self._random.choice(["none", "none", "none", "another image", "another question"]) if places else "none"
        if edit == "another image":
            prompt[places[-1]] = replace(prompt[places[-1]], digest=self._random.randbytes(32))
        elif edit == "another question":
            del prompt[places[-1] + 1 :]
        return prompt

    def _draw_params(self, temperature, may_score):
        random = self._random
        fields = {"max_tokens": random.choice([1, 4, 20, 50])}
        reasoning_end = self._server.tokenizer.encode("</think>")
        if len(reasoning_end) == 1 and random.random() < 0.4:  # make the marker frequent, since states are saved there
            fields["allowed_token_ids"] = (*reasoning_end, *LETTER_IDS)
        elif random.random() < 0.25:
            fields["grammar"] = self._grammars.compile(FORCING_GRAMMAR)
        elif random.random() < 0.2:
            fields["stop_token_ids"] = tuple(range(66, 256, 9))
        elif random.random() < 0.1 and may_score:
            fields = {"max_tokens": 0, "prompt_logprobs": 0}
        return SamplingParams(temperature=temperature, seed=5, ignore_eos=True, **fields)
