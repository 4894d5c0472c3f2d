"""Open WebUI in Chromium with real models, set up as docs/guides/chat-clients.md says.

DSPARK_TEST_OPEN_WEBUI names the program, and DSPARK_TEST_EMBEDDING_GGUF a GGUF of all-MiniLM-L6-v2. Each test leaves
a screenshot in its temporary folder.
"""

import os
import shutil

import httpx
import pytest

from tests.e2e.clients.guides import Guide
from tests.e2e.clients.open_webui import Chat, parse_exports, run_open_webui
from tests.e2e.clients.programs import DSPARK_URL, find_client, run_server
from tests.e2e.page.conftest import browser  # noqa: F401
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

GUIDE = Guide("chat-clients")
SETTINGS = parse_exports(GUIDE.find_block("OPENAI_API_BASE_URL"))
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGER_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
CACHE_BLOCK_TOKENS = 16
RETRIEVED_CHUNK_COUNT = 3
"""Open WebUI's default."""
HANDBOOK = """\
Opening hours. The workshop opens at eight in the morning from Monday to Friday, and closes at six in the evening. On \
Saturdays it is open to members until noon. It stays closed on Sundays and on public holidays, and for two weeks in \
August, when the floors are sanded and oiled.

Tools. Hand tools hang on the north wall, each above its painted outline. Put them back before you leave, and report a \
blunt blade at the desk. The band saw and the lathe may be used only after an introduction, which takes place on the \
first Tuesday of each month.

Timber. Offcuts in the blue bins are free for everyone. Boards of oak, ash and walnut are sold by the metre, and are \
paid for at the desk. Wood that you bring yourself must be dry and free of nails, because a single nail can ruin the \
knives of the planer.

Fees. Membership costs thirty euros a month, and half of that for students. It can be cancelled at the end of any \
quarter. Guests pay eight euros a day, and must be accompanied by a member, who answers for any damage that they do \
to benches or machines.

Safety. Wear goggles and ear protection near any running machine, and tie back long hair. The first aid kit is beside \
the main door, and a fire extinguisher stands in each corner. Oily rags go into the steel can, since they can catch \
fire by themselves.

The cat. The workshop has a cat, whose name is Marzipan. She sleeps on the shelf above the glue pots, and is fed by \
the caretaker every morning. Please do not give her milk, and make sure that she is not in the paint room when you \
close its door for the night.

Parking. There are six spaces behind the building, of which one is kept free for deliveries. Bicycles can be locked to \
the rail in the yard. The number twelve bus stops across the street, and runs every ten minutes until the late \
evening on weekdays.
"""


@pytest.fixture(scope="module")
def program():
    return find_client("DSPARK_TEST_OPEN_WEBUI")


@pytest.fixture(scope="module")
def server(program, with_llama_cpp, tmp_path_factory):
    if not os.environ.get("DSPARK_TEST_EMBEDDING_GGUF"):
        pytest.skip("DSPARK_TEST_EMBEDDING_GGUF is not set")
    models = tmp_path_factory.mktemp("models")
    shutil.copy(os.environ["DSPARK_TEST_EMBEDDING_GGUF"], models / f"{SETTINGS['RAG_EMBEDDING_MODEL']}.gguf")
    options = GUIDE.read_server_options(tmp_path_factory.mktemp("home"))
    with run_server(*options, "--models-dir", str(models)) as running:
        yield running


@pytest.fixture(scope="module")
def api(program, server, tmp_path_factory):
    with run_open_webui(program, tmp_path_factory.mktemp("open-webui"), SETTINGS) as client:
        yield client


@pytest.fixture(scope="module")
def page(api, browser):  # noqa: F811
    with browser.new_context(viewport={"width": 900, "height": 480}) as context:
        context.set_default_timeout(60_000)
        yield context.new_page()


@pytest.fixture
def open_chat(api, page, tmp_path):
    """Yield a function that opens a chat with a model, and with the user's own sampling parameters."""

    def open_with(model, **parameters):
        preferences = {"showChangelog": False, "params": {"max_tokens": 40, **parameters}}
        api.post("/api/v1/users/user/settings/update", json={"ui": preferences}).raise_for_status()
        chat = Chat(page, api)
        chat.choose_model(model)
        return chat

    yield open_with
    page.mouse.move(0, 0)  # away from the buttons, whose tooltips would cover the page
    page.screenshot(path=tmp_path / "page.png")


def list_loaded_models(api):
    """Return the models that Open WebUI's menu marks as loaded."""
    models = api.get("/api/models", params={"refresh": True}).raise_for_status().json()["data"]
    return {model["id"] for model in models if model.get("loaded")}


def test_a_second_turn_hits_the_prefix_cache_and_another_model_takes_over(server, api, open_chat):
    earlier_count = len(server.read_generations())
    chat = open_chat(SMALL_MODEL)
    assert chat.ask("What is the capital of France?")
    assert chat.ask("And which river flows through it?")
    chat.choose_model(LARGER_MODEL)
    assert chat.ask("Name a museum there.")

    first, second, third = server.wait_for_generations(earlier_count + 3)[earlier_count:]
    assert [first["role"], second["role"], third["role"]] == [SMALL_MODEL, SMALL_MODEL, LARGER_MODEL]
    assert first["prompt_tokens"] < 100, "Open WebUI has added tools or instructions"
    assert second["cached_tokens"] > first["prompt_tokens"] - CACHE_BLOCK_TOKENS
    assert third["prompt_tokens"] > second["prompt_tokens"]

    properties = httpx.get(f"{DSPARK_URL}/props", params={"model": SMALL_MODEL}, trust_env=False).json()
    assert properties["default_generation_settings"]["params"]["temperature"] < 1

    assert {SMALL_MODEL, LARGER_MODEL} <= list_loaded_models(api)
    api.post("/api/models/unload", json={"model": SMALL_MODEL}).raise_for_status()
    assert SMALL_MODEL not in list_loaded_models(api)


def test_a_question_about_a_document_is_answered_through_our_embeddings(server, open_chat):
    def list_batch_sizes():
        return [record["inputs"] for record in server.read_requests("/v1/embeddings") if "inputs" in record]

    chat = open_chat(LARGER_MODEL, temperature=0)  # greedy decoding keeps chance out of the verdict
    chat.attach("handbook.txt", HANDBOOK)
    (chunk_count,) = wait_until(list_batch_sizes)
    assert chunk_count > RETRIEVED_CHUNK_COUNT, "any vectors would find the fact"
    assert "Marzipan" in chat.ask("What is the name of the workshop's cat?")
    assert list_batch_sizes() == [chunk_count, 1]
