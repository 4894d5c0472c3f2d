"""A user who takes random actions on a gateway, a single server, `run` and `chat`, and checks each result.

Invariant: the seed alone decides the actions. No draw depends on what a process has answered, or on when it has.
"""

import json
import shlex
import string
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from random import Random

from tests.lab.differential.serving.machine import DEADLINE_S, is_busy, read_events, read_outcome
from tests.lab.differential.serving.model_files import DAMAGES, LONG_CONTEXT_TOKENS, StoredModel
from tests.lab.differential.serving.reference import (
    GATEWAY_CONFIG,
    MEANINGS_BESIDE_GATEWAY,
    MEANINGS_IN_COMMANDS,
    MEANINGS_IN_REQUESTS,
    MODELS,
    Conversation,
    Expectation,
    Outcome,
    Reference,
)
from tests.support.processes import wait_until

DECK = {
    "update_files": 2,
    "damage_files": 2,
    "hide_or_bring_back_files": 3,
    "ask_gateway": 4,
    "ask_during_long_answer": 1,
    "send_many_requests": 1,
    "compare_with_single_server": 1,
    "ask_with_run": 1,
    "ask_private_server": 1,
    "ask_with_chat": 1,
    "save_conversation": 1,
    "resume_with_run": 1,
    "resume_with_chat": 1,
    "resume_inside_chat": 1,
    "unload_model": 1,
    "kill_model_server": 1,
    "terminate_during_answer": 1,
}
"""How often each action comes in one round of a long run. Their order is random."""
MAX_ROUNDS = 4
"""The rounds for which the letters suffice, since every version of a model needs one of its own."""

LETTERS = string.ascii_letters + string.digits
MIN_INTACT_MODELS = 3
REVISIT_PROBABILITY = 0.5
"""How often a user names the model whose files have changed last. Most faults need two events on one model."""
SHORT_ANSWER_TOKENS = 6
DRAINED_ANSWER_TOKENS = 1500
BURST_REQUESTS = 150
LOW_OPEN_FILES = 256
"""This leaves one file descriptor for each request of a burst, but not two."""
SYSTEM_PROMPTS = (None, "Be brief.", "Be kind.", "Answer in French.")


@dataclass(frozen=True)
class GatewayLimits:
    """The limits with which a gateway starts."""

    models_max: int
    unloads_idle_models: bool
    open_files: int | None


class User:
    """Acts on `machine`. `log` describes everything that has been done, and `action_count` counts the actions."""

    def __init__(self, seed, machine):
        self.random = Random(seed)
        self.machine = machine
        self.log = []
        self.action_count = 0
        self.unused_letters = iter(LETTERS)
        self.reference = Reference({})
        self.gateway = None
        self.limits = None
        self.killed_models = set()
        self.single_server = None
        self.last_changed_model = None

    def act(self, deck, round_count):
        """Write the models, start a gateway, and take the actions of `deck` in each round. Raises AssertionError."""
        self._write_models()
        self._start_gateway()
        for _ in range(round_count):
            actions = [action for action, count in deck.items() for _ in range(count)]
            self.random.shuffle(actions)
            for action in actions:
                self.action_count += 1
                self.log.append(f"{self.action_count}. {action}")
                getattr(self, action)()
                self.reference.note_loaded(self._wait_for_idle_gateway())
                self.reference.check_conversations(self.machine.chats_folder)
        self.gateway.terminate()
        self.gateway.wait_for_end()

    # The actions on files

    def update_files(self):
        self._update(self._draw_model(lambda model: not model.is_hidden))
        self._maybe_ask_changed_model()

    def damage_files(self):
        model = self._draw_model_to_break()
        kind = self.random.choice(list(DAMAGES))
        self._note(f"{model.name} gets {kind}")
        model.damage(kind)
        self.last_changed_model = model
        self._maybe_ask_changed_model()

    def hide_or_bring_back_files(self):
        self._hide_or_bring_back()
        self._maybe_ask_changed_model()

    # The actions of HTTP clients

    def ask_gateway(self):
        _, model = self._draw_name(MEANINGS_IN_REQUESTS)
        self._ask_under_each_name(model)

    def ask_during_long_answer(self):
        """Update and ask models while one is busy. Only a request that needs the busy model's place may wait."""
        busy = self._repair_model_with_long_context()
        busy_letter = busy.letters[-1]
        self._note(f"{busy.name} begins an endless answer")
        requests = []
        with ThreadPoolExecutor() as executor, self.gateway.open_stream(busy.name, LONG_CONTEXT_TOKENS - 10) as stream:
            events = read_events(stream)
            next(events)
            self.reference.in_gateway.setdefault(busy, len(busy.letters) - 1)
            for _ in range(4):
                model = self.random.choice([busy, self._draw_model(lambda model: model.is_intact)])
                if self.random.random() < 0.5:
                    self._update(model)
                needs_reload = model is busy and busy.letters[-1] != busy_letter
                may_wait = needs_reload or self.limits.models_max == 1
                requests.append((model, len(model.letters) - 1, self._begin_request(executor, model, may_wait)))
            assert self.gateway.read_statuses()[busy.name]["running"] > 0, "a running answer was cut"
        for model, oldest_version, future in requests:
            expected = Expectation(frozenset(model.letters[oldest_version:]), may_fail=False)
            self.reference.check_answer(model, expected, future.result(), SHORT_ANSWER_TOKENS)

    def send_many_requests(self):
        """Each request must get its answer, or hear that the server is busy."""
        name, model = self._draw_name(MEANINGS_IN_REQUESTS, must_be_intact=True)
        self._note(f"{BURST_REQUESTS} requests for {name}")
        expected = self.reference.expect_from_gateway(model, has_read_card=False)
        responses = self.gateway.complete_at_once(name, SHORT_ANSWER_TOKENS, BURST_REQUESTS)
        outcomes = [read_outcome(status, body) for status, body in responses if not is_busy(status, body)]
        assert outcomes, "the gateway has refused every request"
        for outcome in outcomes:
            self.reference.check_answer(model, expected, outcome, SHORT_ANSWER_TOKENS)

    def compare_with_single_server(self):
        """Replace the single server, and check that the gateway gives the same sampled answer with its logprobs."""
        self._stop_single_server()
        name, model = self._draw_name(MEANINGS_IN_COMMANDS)
        self._note(f"dspark serve {name}")
        server = self.machine.serve([name])
        if server.url is None:
            server.wait_for_end()
        outcome = server.complete(None, SHORT_ANSWER_TOKENS) if server.url else Outcome(None, server.log.read_text())
        self.reference.check_answer(model, self.reference.expect_from_disk(model), outcome, SHORT_ANSWER_TOKENS)
        if not model.is_intact:
            return
        self.single_server = server
        self.reference.in_single_server = {model: model.letters[-1]}
        self._ask_gateway(model.name, model, reads_card=True)
        request = {
            "model": model.name,
            "messages": [{"role": "user", "content": self._draw_question()}],
            "temperature": 2,
            "seed": self.random.randrange(1000),
            "max_tokens": 20,
            "logprobs": True,
        }
        self._note(f"both servers get {request}")
        from_gateway = self.gateway.http.post("/v1/chat/completions", json=request).json()
        from_single_server = server.http.post("/v1/chat/completions", json=request | {"model": None}).json()
        for field in ("choices", "usage"):
            assert from_gateway[field] == from_single_server[field], f"the gateway's {field} differ"

    # The actions in a terminal

    def ask_with_run(self):
        name, model = self._draw_name(MEANINGS_BESIDE_GATEWAY)
        if name == "parrot" and self.reference.models[MEANINGS_IN_COMMANDS[name]] in self.reference.in_single_server:
            name = "assistant"  # a single server comes first, and to that one `parrot` is a short name
        self._ask_in_terminal(["run", name, self._draw_question()], model, self.reference.expect_from_run(model))

    def ask_private_server(self):
        name, model = self._draw_name(MEANINGS_IN_COMMANDS)
        arguments = ["run", name, self._draw_question(), "--threads=1"]
        self._ask_in_terminal(arguments, model, self.reference.expect_from_disk(model))

    def ask_with_chat(self):
        name, model = self._draw_name(MEANINGS_IN_REQUESTS)
        arguments = ["chat", f"--url={self.gateway.url}", f"--model={name}", self._draw_question()]
        self._ask_in_terminal(arguments, model, self.reference.expect_from_gateway(model, has_read_card=True))

    def save_conversation(self):
        name = f"talk-{len(self.reference.conversations)}"
        system = self.random.choice(SYSTEM_PROMPTS)
        question = self._draw_question()
        model, answer = self._chat(system, [question, f"/save {name}"])
        self.reference.conversations[name] = Conversation(model, system, [(question, answer)])

    def resume_with_run(self):
        name, conversation = self._draw_conversation()
        self._resume(["run", f"--resume={name}"], conversation, self.reference.expect_from_run(conversation.model))

    def resume_with_chat(self):
        name, conversation = self._draw_conversation()
        expected = self.reference.expect_from_gateway(conversation.model, has_read_card=True)
        self._resume(["chat", f"--url={self.gateway.url}", f"--resume={name}"], conversation, expected)

    def resume_inside_chat(self):
        """The chat's present model answers, and the file gets nothing but the new turn."""
        name, conversation = self._draw_conversation()
        question = self._draw_question()
        _, answer = self._chat(self.random.choice(SYSTEM_PROMPTS), [f"/resume {name}", question])
        conversation.turns.append((question, answer))

    # The actions on processes

    def unload_model(self):
        name, model = self._draw_name(MEANINGS_IN_REQUESTS, must_be_intact=True)
        self._ask_gateway(name, model, reads_card=False)
        self._note(f"{name} is unloaded")
        self.gateway.http.post("/models/unload", json={"model": name}).raise_for_status()
        others = {other.name for other in self.reference.in_gateway if other is not model}
        assert self._wait_for_idle_gateway() == others, f"not exactly {model.name} was unloaded"

    def kill_model_server(self):
        """A crash costs no other model its place, and the model's next request starts it again."""
        model = self._draw_model(lambda model: model.is_intact)
        self._ask_gateway(model.name, model, reads_card=True)
        if self.limits.unloads_idle_models or model in self.killed_models:
            return  # it has no process, or a second crash would have it refused for 30 seconds
        self._note(f"the process of {model.name} gets SIGKILL")
        self.killed_models.add(model)
        self.gateway.kill_model_server(model.name)
        wait_until(lambda: self.gateway.read_statuses()[model.name]["value"] == "unloaded", DEADLINE_S)
        del self.reference.in_gateway[model]
        self._ask_gateway(model.name, model, reads_card=False)

    def terminate_during_answer(self):
        """A server finishes its answer after SIGTERM. A gateway is then replaced by one with other limits."""
        if self.single_server and self.random.random() < 0.3:
            ((model, letter),) = self.reference.in_single_server.items()
            self._terminate_during_answer(self.single_server, None, model, letter)
            self._stop_single_server()
        else:
            model = self._repair_model_with_long_context()
            self._terminate_during_answer(self.gateway, model.name, model, model.letters[-1])
            self._start_gateway()

    # The steps of the actions

    def _note(self, step):
        self.log.append(f"    {step}")

    def _write_models(self):
        root = self.machine.root
        for index, (name, (folder, context_tokens)) in enumerate(MODELS.items()):
            self.reference.models[name] = StoredModel(name, root / folder, root / f"hidden-{index}", context_tokens)
            self._update(self.reference.models[name])
        (root / "config.json").write_text(json.dumps(GATEWAY_CONFIG))
        self._hide_or_bring_back()  # so that the first gateway, too, starts without some files

    def _start_gateway(self):
        self.limits = GatewayLimits(
            models_max=self.random.choice([1, 2, 2, 3]),
            unloads_idle_models=self.random.random() < 0.2,
            open_files=self.random.choice([None, LOW_OPEN_FILES]),
        )
        self._note(f"a gateway starts with {self.limits}")
        arguments = ["--config=config.json", f"--models-max={self.limits.models_max}"]
        if self.limits.unloads_idle_models:
            arguments.append("--sleep-idle-seconds=0")
        self.gateway = self.machine.serve(arguments, self.limits.open_files)
        assert self.gateway.url, f"the gateway has not started: {self.gateway.log.read_text()}"
        self.killed_models.clear()
        self.reference.in_gateway.clear()

    def _stop_single_server(self):
        if self.single_server:
            self.single_server.terminate()
            self.single_server.wait_for_end()
        self.single_server = None
        self.reference.in_single_server.clear()

    def _wait_for_idle_gateway(self):
        """Wait until the gateway has nothing left to do, and return the names of its loaded models."""
        final_states = ("unloaded",) if self.limits.unloads_idle_models else ("loaded", "unloaded")
        statuses = {}

        def is_idle():
            statuses.update(self.gateway.read_statuses())
            return all(status["value"] in final_states and not status["running"] for status in statuses.values())

        wait_until(is_idle, DEADLINE_S, interval_s=0.05)
        return {name for name, status in statuses.items() if status["value"] == "loaded"}

    def _draw_model(self, is_suitable):
        return self.random.choice([model for model in self.reference.models.values() if is_suitable(model)])

    def _draw_model_to_break(self):
        """Return an intact model. If too few would be left for the other actions, another one is repaired first."""
        model = self._draw_model(lambda model: model.is_intact)
        if sum(1 for other in self.reference.models.values() if other.is_intact) <= MIN_INTACT_MODELS:
            self._repair(self._draw_model(lambda other: not other.is_intact))
        return model

    def _draw_name(self, meanings, must_be_intact=False):
        """Return a name and the model that it means."""
        models = {name: self.reference.models[listed_name] for name, listed_name in meanings.items()}
        choices = [(name, model) for name, model in models.items() if model.is_intact or not must_be_intact]
        if self.random.random() < REVISIT_PROBABILITY:
            choices = [(name, model) for name, model in choices if model is self.last_changed_model] or choices
        return self.random.choice(choices)

    def _draw_question(self):
        return f"What is {self.random.randrange(1000)} times {self.random.randrange(1000)}?"

    def _draw_conversation(self):
        if not self.reference.conversations:
            self.save_conversation()
            self.reference.check_conversations(self.machine.chats_folder)
        return self.random.choice(list(self.reference.conversations.items()))

    def _update(self, model):
        model.update(next(self.unused_letters))
        self.last_changed_model = model
        self._note(f"{model.name} gets the version that says {model.letters[-1]!r}")

    def _hide_or_bring_back(self):
        hidden = [model for model in self.reference.models.values() if model.is_hidden]
        if len(hidden) > self.random.randrange(2):
            model = self.random.choice(hidden)
            self._note(f"{model.name} comes back")
            model.bring_back()
        else:
            model = self._draw_model_to_break()
            self._note(f"{model.name} is hidden")
            model.hide()
        self.last_changed_model = model

    def _repair(self, model):
        if model.is_hidden:
            self._note(f"{model.name} comes back")
            model.bring_back()
        if model.is_damaged:
            self._update(model)

    def _repair_model_with_long_context(self):
        """Return a model that can give a long answer, once the gateway has seen its intact files."""
        model = self._draw_model(lambda model: model.context_tokens == LONG_CONTEXT_TOKENS)
        self._repair(model)
        self.gateway.http.get(f"/v1/models/{model.name}").raise_for_status()
        return model

    def _check(self, model, expected, outcome, token_count):
        """Check an answer, and the evictions that it has caused."""
        self.reference.check_answer(model, expected, outcome, token_count)
        loaded_names = self._wait_for_idle_gateway()
        has_answered = outcome.text is not None or outcome.is_context_full
        self.reference.check_evictions(model, has_answered, loaded_names, self.limits.models_max)
        self.reference.note_loaded(loaded_names)

    def _ask_gateway(self, name, model, reads_card):
        self._note(f"a request for {name}" + (", after one for its card" if reads_card else ""))
        if reads_card:
            self.gateway.http.get(f"/v1/models/{name}")
        expected = self.reference.expect_from_gateway(model, reads_card)
        self._check(model, expected, self.gateway.complete(name, SHORT_ANSWER_TOKENS), SHORT_ANSWER_TOKENS)

    def _ask_under_each_name(self, model):
        names = [name for name, listed_name in MEANINGS_IN_REQUESTS.items() if listed_name == model.name]
        self.random.shuffle(names)
        for name in names:
            self._ask_gateway(name, model, reads_card=self.random.random() < 0.3)

    def _maybe_ask_changed_model(self):
        if self.random.random() < REVISIT_PROBABILITY:
            self._ask_under_each_name(self.last_changed_model)

    def _begin_request(self, executor, model, may_wait):
        """Return the future of a request once it has its answer or, if it `may_wait`, once the gateway holds it."""
        self._note(f"a request for {model.name}, after one for its card")
        self.gateway.http.get(f"/v1/models/{model.name}")
        self.reference.in_gateway.setdefault(model, len(model.letters) - 1)
        future = executor.submit(self.gateway.complete, model.name, SHORT_ANSWER_TOKENS)

        def is_held_or_answered():
            return future.done() or self.gateway.read_statuses().get(model.name, {}).get("waiting")

        if may_wait:
            wait_until(is_held_or_answered, DEADLINE_S)
        else:
            assert not future.exception(), f"a request for {model.name} has room, but has not proceeded"
        return future

    def _ask_in_terminal(self, arguments, model, expected, typed_lines=()):
        """Run a command that gives one answer, and return that, or None if the command has rightly failed."""
        token_count = self.random.choice([SHORT_ANSWER_TOKENS, 80, 120])  # long answers soon fill a short context
        arguments = [*arguments, "--temperature=0", f"--max-tokens={token_count}"]
        self._note(f"dspark {shlex.join(arguments)}" + (f" with the input {typed_lines}" if typed_lines else ""))
        outcome = self.machine.run(arguments, typed_lines)
        self._check(model, expected, outcome, token_count)
        return outcome.text

    def _chat(self, system, typed_lines):
        """Type lines with one question into a chat on either server. Return the model and its answer."""
        if self.single_server and self.random.random() < 0.5:
            ((model, letter),) = self.reference.in_single_server.items()
            arguments = ["chat", f"--url={self.single_server.url}"]
            expected = Expectation(frozenset(letter), may_fail=False)
        else:
            name, model = self._draw_name(MEANINGS_IN_REQUESTS, must_be_intact=True)
            arguments = ["chat", f"--url={self.gateway.url}", f"--model={name}"]
            expected = self.reference.expect_from_disk(model)
        if system:
            arguments.append(f"--system={system}")
        return model, self._ask_in_terminal(arguments, model, expected, typed_lines)

    def _resume(self, arguments, conversation, expected):
        """Add a turn with `--resume`. With --system, the user also asks for another system prompt."""
        question = self._draw_question()
        system = self.random.choice([None, None, *SYSTEM_PROMPTS])
        if system:
            arguments = [*arguments, f"--system={system}"]
        if answer := self._ask_in_terminal([*arguments, question], conversation.model, expected):
            conversation.turns.append((question, answer))
            conversation.system = system or conversation.system

    def _terminate_during_answer(self, server, name, model, letter):
        includes_descendants = self.random.random() < 0.7
        receivers = "all its processes get" if includes_descendants else "it gets"
        self._note(f"while {server.url} answers with {model.name}, {receivers} SIGTERM")
        token_count = min(DRAINED_ANSWER_TOKENS, model.context_tokens - 10)
        with server.open_stream(name, token_count) as stream:
            events = read_events(stream)
            received = [next(events)]
            server.terminate(includes_descendants)
            received += events
        assert "error" not in received[-1], f"SIGTERM has cut an answer: {received[-1]}"
        text = "".join(choice["text"] for event in received for choice in event["choices"])
        expected = Expectation(frozenset(letter), may_fail=False)
        self.reference.check_answer(model, expected, Outcome(text, str(received[-1])), token_count)
        server.wait_for_end()
