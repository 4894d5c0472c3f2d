"""A model that Ollama has created keeps its system prompt and its parameters."""

import json
import shutil

import pytest

from dspark.app.instances import served_models
from dspark.app.multi_model.discovery import ModelDiscovery
from dspark.app.multi_model.options import MultiModelOptions
from dspark.app.serving import endpoints, model_setup
from dspark.errors import UserError
from dspark.hub import model_names, ollama
from dspark.models.identity import ModelIdentity, describe_difference
from dspark.startup.settings import ModelOptions
from dspark.targets.identification import add_request_defaults
from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.sampling_parameters import sampling_params
from dspark_spark.requests.tokenizer import decode_with_special
from tests.dspark.hub.other_programs import OWN_HOST, pulled

SYSTEM = "You are the help desk of a bakery."
TEMPLATE = "{% for one in messages %}[{{ one.role }}: {{ one.content }}]{% endfor %}"
QUESTION = {"role": "user", "content": "Who?"}


def create(home, name, **contents):
    return pulled(home / ".ollama" / "models", f"{OWN_HOST}/library/{name}/latest", **contents)


def resolve(name):
    options = ModelOptions(name, dtype="fp32", threads=1, max_context=64)
    return model_setup.resolve(options, model_setup.describe(options), '{"num_speculative_tokens": 0}').pair


def test_the_system_prompt_opens_a_chat_that_has_none(home):
    blob = create(home, "bot", system=SYSTEM)

    def prompt(name, *messages):
        tokenizer = resolve(name).tokenizer().with_template(TEMPLATE)
        ids = Conversation(list(messages), None).prompt(tokenizer, probe_template(tokenizer), 1000)
        return decode_with_special(tokenizer, ids).decode()

    assert prompt("bot", QUESTION) == f"[system: {SYSTEM}][user: Who?]"
    assert prompt("bot", {"role": "system", "content": "Mine."}, QUESTION) == "[system: Mine.][user: Who?]"
    assert prompt(str(blob), QUESTION) == "[user: Who?]"


def test_the_template_shapes_the_prompt_unless_an_option_replaces_it(home):
    create(home, "bot", template="Translate: {{ .Prompt }} =>")
    assert resolve("bot").tokenizer().apply_chat_template([QUESTION]) == "Translate: Who? =>"
    create(home, "odd", template='{{ template "other" }}')
    with pytest.raises(UserError, match="--chat-template-file"):
        resolve("odd").tokenizer()
    assert resolve("odd").tokenizer(TEMPLATE).apply_chat_template([QUESTION]) == "[user: Who?]"


@pytest.mark.parametrize("parameters", [{"mirostat": 2}, {"typical_p": 0.5}])
def test_a_sampler_that_dspark_lacks_is_refused(home, parameters):
    create(home, "bot", params=json.dumps(parameters))
    with pytest.raises(UserError, match=f"sets {next(iter(parameters))}, .* --generation-config vllm"):
        endpoints.read_and_print_sampling_defaults("bot", "auto", "{}")
    assert not endpoints.read_and_print_sampling_defaults("bot", "vllm", "{}").changed()


def test_parameters_that_ollama_no_longer_reads_stop_no_start(home):
    create(home, "coder", params=json.dumps({"rope_frequency_base": 1000000, "low_vram": True, "stop": ["[INST]"]}))
    assert endpoints.read_sampling_defaults("coder", "auto", "{}").stop == ("[INST]",)


def test_the_parameters_are_defaults_over_those_of_the_gguf(home, capsys):
    parameters = {"temperature": 0, "top_k": 7, "repeat_penalty": 1.2, "num_predict": 9, "stop": ["END"]}
    create(home, "bot", params=json.dumps(parameters | {"num_ctx": 4096, "mirostat": 0}))
    pair = resolve("bot")
    defaults = endpoints.read_and_print_sampling_defaults(pair.target.located.on_disk, "auto", "{}")
    assert "are ignored" not in capsys.readouterr().out
    params = sampling_params(GenerationFields(), pair.tokenizer(), defaults, 100)
    assert (params.temperature, params.top_k, params.max_tokens, params.stop) == (0, 7, 9, ("END",))
    assert (params.repetition_penalty, params.repetition_window) == (1.2, 64)
    own = sampling_params(GenerationFields(temperature=1, stop="X"), pair.tokenizer(), defaults, 100)
    assert (own.temperature, own.stop) == (1, ("X",))
    assert (
        endpoints.read_and_print_sampling_defaults("bot", "auto", '{"repetition_penalty": 1.1}').repetition_window
        is None
    )


@pytest.mark.parametrize(("last_n", "window"), [(-1, None), (0, 0), (256, 256)])
def test_ollamas_values_for_no_limit(home, last_n, window):
    create(home, "bot", params=json.dumps({"num_predict": -1, "repeat_penalty": 1.2, "repeat_last_n": last_n}))
    defaults = endpoints.read_and_print_sampling_defaults("bot", "auto", "{}")
    assert (defaults.max_tokens, defaults.repetition_window, defaults.temperature) == (None, window, 0.5)


def test_a_server_of_the_same_weights_is_no_server_of_the_model(home, monkeypatch):
    blob = create(home, "base")
    create(home, "bot", system=SYSTEM)
    create(home, "copy", system=SYSTEM)
    assert not model_names.is_name_of("bot", "base:latest")
    assert model_names.is_name_of("bot", "copy:latest")

    card = {
        "id": "base:latest",
        "root": "base:latest",
        served_models.PATH_DIGEST_FIELD: served_models.digest_path(blob),
    }
    monkeypatch.setattr(served_models, "_get", lambda _, path: {"data": [card]} if path == "/v1/models" else {})
    assert served_models.find_card(None, "bot") is None
    assert served_models.find_card(None, str(blob)) == card


def test_a_gateway_notices_a_new_modelfile(home):
    create(home, "bot", system=SYSTEM)
    create(home, "other", system="Another.")
    discovery = ModelDiscovery(MultiModelOptions(all_models=True), [])
    [before] = discovery.find("bot")
    assert discovery.find("bot") == [before]
    shutil.copyfile(ollama.find_manifest_file("other"), ollama.find_manifest_file("bot"))
    assert discovery.find("bot") != [before]


def test_replicas_with_different_system_prompts_differ(home):
    create(home, "bot", system=SYSTEM)
    create(home, "other", system="Another.")
    bot, other = (add_request_defaults(ModelIdentity(), resolve(name).tokenizer(), {}, {}) for name in ("bot", "other"))
    assert describe_difference(bot, other) == "chat templates"
