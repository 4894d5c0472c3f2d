"""Images in the three APIs, with a scripted encoder that decodes real files."""

import base64
import gzip
import hashlib
import http.client
import io
import json
import threading
from contextlib import ExitStack, closing
from dataclasses import dataclass

import anthropic
import openai
import pytest
from PIL import ExifTags, Image

from dspark.images.decoding import decode_image
from dspark.images.formats import PILLOW_FORMATS
from dspark.images.interface import EncoderError, ImageTile, NoImageEncoder
from dspark.startup.settings import HttpOptions
from dspark_spark.chat.media import MAX_IMAGES
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.http import EndpointSettings
from dspark_spark.http.anthropic.request import CountRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.chat import families
from tests.spark.http.answers import IGNORED
from tests.spark.http.conftest import running_endpoint
from tests.support.image_files import as_base64, data_url, plain_file, saved
from tests.support.processes import wait_until

TEMPLATE = "{% for m in messages %}({{ m.role }}){{ m.content | trim }}</s>{% endfor %}(assistant)"
TOKENIZER = families.tokenizer_of(TEMPLATE)
OPENING, CLOSING = TOKENIZER.encode("{"), TOKENIZER.encode("}")
APIS = ["chat/completions", "responses", "messages"]
WIDE, TALL = plain_file(size=(32, 16)), plain_file(size=(8, 24))
ANSWER = {"role": "assistant", "content": "Ok."}


@dataclass(frozen=True)
class ScriptedImage:
    digest: bytes
    pieces: tuple

    def encode(self):
        raise AssertionError("only the engine encodes")


class ScriptedEncoder:
    """Gives an image one token for 8 x 8 pixels, between braces."""

    def __init__(self):
        self.files = []
        self.may_work = threading.Event()
        self.may_work.set()

    def prepare(self, file, scope=""):
        self.files.append(bytes(file))
        self.last_scope = scope
        self.may_work.wait()
        if file == b"crash":
            raise EncoderError("the image encoder has crashed")
        height, width, _ = decode_image(file).shape
        return ScriptedImage(hashlib.sha256(file).digest(), (*OPENING, ImageTile(width // 8, height // 8), *CLOSING))


ENCODER = ScriptedEncoder()


@pytest.fixture(scope="module")
def shared_server():
    settings = EndpointSettings(max_body_bytes=2**17)
    with running_endpoint(settings, tokenizer=TOKENIZER, image_encoder=ENCODER) as endpoint:
        yield endpoint


@pytest.fixture
def server(shared_server):
    ENCODER.files.clear()
    shared_server.engine.reset()
    shared_server.engine.max_context = 1000
    shared_server.engine.script = [tuple(TOKENIZER.encode("ok")), TOKENIZER.eos_ids[:1]]
    return shared_server


def image(api, file=WIDE):
    if api == "messages":
        return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": as_base64(file)}}
    return linked(api, data_url(file))


def linked(api, url):
    return {
        "chat/completions": {"type": "image_url", "image_url": {"url": url, "detail": "auto"}},
        "responses": {"type": "input_image", "image_url": url, "detail": "auto"},
        "messages": {"type": "image", "source": {"type": "url", "url": url}},
    }[api]


def as_parts(parts):
    return [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]


def user(*parts):
    return {"role": "user", "content": as_parts(parts)}


def tool_round(api, *parts):
    result = as_parts(parts)
    return {
        "chat/completions": [
            {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "look"}}]},
            {"role": "tool", "tool_call_id": "1", "content": result},
        ],
        "responses": [
            {"type": "function_call", "call_id": "1", "name": "look"},
            {"type": "function_call_output", "call_id": "1", "output": result},
        ],
        "messages": [
            {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "look"}]},
            user({"type": "tool_result", "tool_use_id": "1", "content": result}),
        ],
    }[api]


def ask(server, api, *messages, **fields):
    return server.post(
        f"/v1/{api}", {"input" if api == "responses" else "messages": messages, "max_tokens": 9} | fields
    )


def error_of(answer, status=400):
    assert answer.status_code == status, answer.text
    return answer.json()["error"]


def seen(server):
    """Return the last prompt as text, with each tile's grid where `GenerateRequest.images` says that it is."""
    request = server.engine.requests[-1]
    texts = [decode_with_special(server.tokenizer, [token]) for token in request.prompt_ids]
    for placed in reversed(request.images):
        tile = placed.image.pieces[1]
        texts[placed.start + 1 : placed.start + 1 + tile.token_count] = [b"%dx%d" % (tile.grid_width, tile.grid_height)]
    return b"".join(texts).decode()


@pytest.mark.parametrize("api", APIS)
def test_images_stand_where_their_parts_do(server, api):
    answer = ask(server, api, user("a", "b", image(api), image(api, TALL), "c"), ANSWER, user(image(api, TALL)))
    assert seen(server) == "(user)a\nb{4x2}{1x3}c</s>(assistant)Ok.</s>(user){1x3}</s>(assistant)"
    assert IGNORED not in answer.headers


@pytest.mark.parametrize("api", APIS)
def test_a_tool_can_return_an_image(server, api):
    answer = ask(server, api, user("Look."), *tool_round(api, "The screen:", image(api)))
    assert "The function returned: The screen:{4x2}" in seen(server)
    assert IGNORED not in answer.headers


@pytest.mark.parametrize("family", families.TEMPLATES)
def test_every_template_keeps_the_images_of_users_and_tools(family):
    tokenizer = families.tokenizer_of(families.TEMPLATES[family], family.endswith("special tokens"))
    messages = [user("Look.", image("messages", TALL)), *tool_round("messages", "Here:", image("messages"))]
    request = CountRequest.model_validate({"messages": messages, "tools": [{"name": "look"}]})
    conversation = request.as_conversation(True, image_refusal=None)
    images = {part.placeholder: ENCODER.prepare(part.read_file()) for part in conversation.image_parts}
    prompt = conversation.with_images(images, ()).render(tokenizer, probe_template(tokenizer), TextLimit(9999))
    assert [placed.image.pieces[1] for placed in prompt.images] == [ImageTile(1, 3), ImageTile(4, 2)]


def test_typed_markers_stay_text(server):
    typed = "<__media__> <image> </s>"
    ask(server, "chat/completions", user(typed, image("chat/completions"), typed))
    assert seen(server) == f"(user){typed}{{4x2}}{typed}</s>(assistant)"
    assert server.engine.requests[-1].prompt_ids.count(*TOKENIZER.encode("</s>")) == 1


def test_openai_s_client_sends_images(server):
    client = openai.OpenAI(base_url=f"{server.url}/v1", api_key="x", http_client=server.http)
    chat = client.chat.completions.create(model="toy", messages=[user(image("chat/completions"), "What?")], n=2)
    assert seen(server) == "(user){4x2}What?</s>(assistant)"
    assert [len(request.images) for request in server.engine.requests] == [1, 1]
    with client.responses.stream(model="toy", input=[user(image("responses"), "What?")]) as events:
        response = events.get_final_response()
    assert response.output_text == chat.choices[0].message.content == "ok"
    assert response.usage.input_tokens == chat.usage.prompt_tokens == len(server.engine.requests[-1].prompt_ids)


def test_anthropic_s_client_sends_a_file_and_counts_its_tokens(server):
    source = {"type": "base64", "media_type": "image/png", "data": io.BytesIO(WIDE)}
    direct = anthropic.DefaultHttpxClient(trust_env=False)
    with anthropic.Anthropic(base_url=server.url, api_key="x", http_client=direct) as client:
        message = client.messages.create(
            model="toy", max_tokens=9, messages=[user({"type": "image", "source": source})]
        )
        count = client.messages.count_tokens(model="toy", messages=[user(image("messages"))])
    assert seen(server) == "(user){4x2}</s>(assistant)"
    assert count.input_tokens == message.usage.input_tokens == len(server.engine.requests[-1].prompt_ids)


def test_tokenize_gives_the_prompt_that_the_engine_gets(server):
    messages = [user("a", image("chat/completions"))]
    ask(server, "chat/completions", *messages)
    tokens = server.post("/tokenize", {"messages": messages}).json()["tokens"]
    assert tuple(tokens) == server.engine.requests[-1].prompt_ids


@pytest.mark.parametrize(
    "make_part",
    [
        lambda file: {"type": "image_url", "image_url": data_url(file, "image/png")},
        lambda file: {"type": "image_url", "image_url": {"url": as_base64(file)}},
        lambda file: linked("chat/completions", "DATA:;charset=utf-8;base64," + base64.encodebytes(file).decode()),
        lambda file: linked("chat/completions", "data:;base64," + base64.urlsafe_b64encode(file).decode().rstrip("=")),
        lambda file: {"type": "image", "mimeType": "image/jpeg", "data": as_base64(file)},
        lambda file: {"type": "image", "mime_type": "image/jpeg", "base64": as_base64(file)},
        lambda file: {"type": "image", "image": data_url(file)},
        lambda file: {"image_url": data_url(file)},
    ],
    ids=[
        "wrong media type",
        "no scheme",
        "line breaks",
        "url-safe without padding",
        "mcp",
        "langchain",
        "transformers",
        "no type",
    ],
)
def test_a_rotated_photo_arrives_however_it_is_written(server, make_part):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    photo = saved(Image.new("CMYK", (32, 16)), "JPEG", exif=exif)
    ask(server, "chat/completions", user(make_part(photo)))
    assert ENCODER.files == [photo]
    assert "{2x4}" in seen(server)


@pytest.mark.parametrize("api", APIS)
def test_no_url_is_fetched_and_no_path_is_read(server, api, tmp_path):
    (path := tmp_path / "image.png").write_bytes(WIDE)
    for url in (f"{server.url}/image.png", path.as_uri(), str(path)):
        assert "send the image's data inline" in error_of(ask(server, api, user(linked(api, url))))["message"]
    assert ENCODER.files == []


@pytest.mark.parametrize(
    ("part", "problem"),
    [
        (image("responses", WIDE[:50]), "damaged or incomplete"),
        (image("responses", b"%PDF-1.7"), "not a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"),
        (linked("responses", "data:image/png;base64,\u00e9"), "not valid base64"),
        (linked("responses", "data:image/svg+xml,<svg/>"), "not in base64"),
        ({"type": "input_image", "file_id": "file-1"}, "no image data"),
        ({"type": "input_image", "image_url": [1]}, "no image data"),
    ],
)
def test_a_bad_new_image_is_named(server, part, problem):
    error = error_of(ask(server, "responses", user("a", part)))
    assert (error["param"], error["code"]) == ("input[0].content[1]", "invalid_image")
    assert problem in error["message"]
    assert server.engine.requests == []


@pytest.mark.parametrize("api", APIS)
def test_a_bad_image_of_the_history_or_of_a_tool_becomes_a_note(server, api):
    bad = image(api, WIDE[:50])
    answer = ask(server, api, user(bad, image(api)), ANSWER, user("Look."), *tool_round(api, bad))
    assert seen(server).count("[An image was left out: the image file is damaged") == 2
    assert "]{4x2}" in seen(server)
    assert len(answer.headers[IGNORED].split(", ")) == 2


def test_other_parts_and_roles_are_refused_or_noted(server):
    api = "chat/completions"
    assert "only text and image parts" in error_of(ask(server, api, user({"type": "input_audio"})))["message"]
    system = {"role": "system", "content": [image(api)]}
    assert "messages of users" in error_of(ask(server, api, user("a"), system))["message"]
    ask(server, api, system, user({"type": "file"}), ANSWER, user("a"))
    assert seen(server).count("you can read only text, and images from the user and from tools") == 2


PREFILL = {"role": "assistant", "content": "The total is $"}


@pytest.mark.parametrize("part", [image("messages", WIDE[:50]), {"type": "input_audio"}], ids=["damaged", "audio"])
@pytest.mark.parametrize(
    ("api", "ending"),
    [
        ("chat/completions", [PREFILL]),
        ("chat/completions", [PREFILL, PREFILL]),
        ("messages", [PREFILL]),
        ("responses", [{"type": "additional_tools", "tools": []}]),
    ],
)
def test_only_an_answer_turns_a_question_into_history(server, api, ending, part):
    fields = {"continue_final_message": api == "chat/completions"}
    assert "[0].content[0]" in error_of(ask(server, api, user(part), *ending, **fields))["param"]
    assert ask(server, api, user(part), ANSWER, user("a"), *ending, **fields).status_code == 200


def test_a_question_before_a_prefill_may_have_loose_content(server):
    ask(server, "chat/completions", {"role": "user", "content": ["a"]}, PREFILL, continue_final_message=True)
    assert seen(server) == "(user)a</s>(assistant)The total is $"


@pytest.mark.parametrize("api", APIS)
def test_an_image_in_the_instructions_of_a_first_question_is_refused(server, api):
    system = {"role": "system", "content": [image(api)]}
    assert "messages of users" in error_of(ask(server, api, system, user("a")))["message"]


@pytest.mark.parametrize("api", APIS)
def test_ollama_s_images_stand_before_the_text(server, api):
    files = [plain_file(file_format=file_format) for file_format in PILLOW_FORMATS]
    answer = ask(server, api, user("What?") | {"images": [data_url(TALL), *map(as_base64, files)]})
    assert seen(server) == "(user){1x3}" + "{4x2}" * len(files) + "What?</s>(assistant)"
    assert IGNORED not in answer.headers


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", ["images", "image", "image_url", "audio", "videos"])
def test_media_beside_the_content_is_refused_or_named(server, api, name):
    message = user("What?") | {name: ["a.file"]}
    assert f"[0].{name}" in error_of(ask(server, api, message))["param"]
    assert f"[0].{name}" in ask(server, api, message, ANSWER, user("a")).headers[IGNORED]


@pytest.mark.parametrize("api", APIS)
def test_a_document_is_read_whole_in_the_first_message(server, api):
    plain = {"type": "document", "title": "T", "context": "C", "source": {"type": "text", "data": "D"}}
    illustrated = {"type": "document", "source": {"type": "content", "content": as_parts(["E", image(api)])}}
    answer = ask(server, api, user(plain, illustrated))
    assert seen(server) == "(user)T\nC\nD\nE{4x2}</s>(assistant)"
    assert IGNORED not in answer.headers


@pytest.mark.parametrize("route", ["/tokenize", "/v1/chat/completions"])
def test_what_the_prompt_lacks_is_named(server, route):
    answer = server.post(route, {"messages": [user({"type": "file"}), ANSWER, user("a") | {"mood": "calm"}]})
    assert answer.headers[IGNORED] == "messages[0].content[0], messages[2].mood"


def test_stop_applies_beside_stop_sequences(server):
    ask(server, "messages", user("a"), stop_sequences=["x"], stop=["y"])
    assert list(server.engine.requests[-1].params.stop) == ["x", "y"]


@pytest.mark.parametrize(("route", "name"), [("/tokenize", "count"), ("/v1/messages/count_tokens", "input_tokens")])
def test_images_are_counted_past_the_context(server, route, name):
    message = user(*[image("messages")] * 12)
    count = server.post(route, {"messages": [message]}).json()[name]
    server.engine.max_context = 35
    assert server.post(route, {"messages": [message]}).json()[name] == count
    assert "a lower bound" in error_of(ask(server, "messages", message))["message"]


def test_every_route_prepares_images_in_the_scope_of_the_prefix_cache():
    routes = [*(f"/v1/{api}" for api in APIS), "/v1/messages/count_tokens", "/tokenize"]
    messages = [user(image("messages"))]
    with running_endpoint(
        EndpointSettings(HttpOptions(api_key=["a", "b"])), tokenizer=TOKENIZER, image_encoder=ENCODER
    ) as server:
        for key, salt in (("a", None), ("b", None), ("b", "salt")):
            for route in routes:
                body = {"input" if "responses" in route else "messages": messages, "max_tokens": 1, "cache_salt": salt}
                assert server.http.post(route, json=body, headers={"x-api-key": key}).status_code == 200
                assert ENCODER.last_scope == server.engine.requests[-1].cache_salt


def test_a_crash_of_the_encoder_costs_one_request(server):
    assert "has crashed" in error_of(ask(server, "messages", user(image("messages", b"crash"))), 500)["message"]
    assert ask(server, "messages", user(image("messages"))).status_code == 200


def test_too_many_images_are_refused_unread(server):
    answer = ask(server, "responses", user(*[image("responses")] * (MAX_IMAGES + 1)))
    assert error_of(answer)["code"] == "too_many_images"
    assert ENCODER.files == []


@pytest.mark.parametrize(("count", "prepared"), [(3, 3), (50, 4)])
def test_image_tokens_overflow_the_context_and_end_the_reading(server, count, prepared):
    server.engine.max_context = 35
    answer = ask(server, "chat/completions", user(*[image("chat/completions")] * count))
    assert error_of(answer)["code"] == "context_length_exceeded"
    assert len(ENCODER.files) == prepared


def test_truncation_never_cuts_an_image(server):
    message = user(image("chat/completions"), image("chat/completions", TALL))
    ending = "</s>(assistant)"
    for tokens, kept in ((4, ""), (5, "{1x3}"), (14, "{1x3}"), (15, "{4x2}{1x3}")):
        ask(server, "chat/completions", message, truncate_prompt_tokens=len(TOKENIZER.encode(ending)) + tokens)
        assert seen(server) == kept + ending


def test_truncation_on_the_right_keeps_the_first_images_whole(server):
    server.engine.max_context = 35
    message = user(image("chat/completions", TALL), *[image("chat/completions")] * 50)
    for tokens, kept in ((4, ""), (5, "{1x3}"), (14, "{1x3}"), (15, "{1x3}{4x2}")):
        count = len(TOKENIZER.encode("(user)")) + tokens
        ask(server, "chat/completions", message, truncate_prompt_tokens=count, truncation_side="right")
        assert seen(server) == "(user)" + kept


@pytest.mark.parametrize(
    ("api", "fields"), [("responses", {"truncation": "auto"}), ("chat/completions", {"truncate_prompt_tokens": -1})]
)
def test_automatic_truncation_drops_the_oldest_images(server, api, fields):
    server.engine.max_context = 200
    history = [user(image(api)), ANSWER] * 40
    assert ask(server, api, *history, user(image(api, TALL)), **fields).status_code == 200
    assert seen(server).endswith("{4x2}</s>(assistant)Ok.</s>(user){1x3}</s>(assistant)")
    assert len(ENCODER.files) < 25


def test_prompt_logprobs_are_refused_with_images(server):
    answer = ask(server, "chat/completions", user(image("chat/completions")), prompt_logprobs=1)
    assert error_of(answer)["param"] == "prompt_logprobs"


@pytest.mark.parametrize("api", APIS)
def test_images_may_take_a_body_beyond_the_limit_on_text(server, api):
    large = WIDE.ljust(2**20)
    assert ask(server, api, user(image(api, large), image(api, large))).status_code == 200
    assert ENCODER.files == [large, large]
    error_of(ask(server, api, user(image(api, large * 4))), 413)
    error_of(ask(server, api, user("a" * 2**16, image(api, large), "a" * 2**16)), 413)


@pytest.mark.parametrize("api", APIS)
def test_langchain_s_and_ollama_s_images_may_be_large_too(server, api):
    large = WIDE.ljust(2**18)
    message = user({"type": "image", "base64": as_base64(large)}) | {"images": [as_base64(large), data_url(large)]}
    assert IGNORED not in ask(server, api, message).headers
    assert ENCODER.files == [large] * 3


def test_a_text_document_that_looks_like_base64_is_read_beside_a_large_image(server):
    def ask_about(text):
        document = {"type": "document", "source": {"type": "text", "data": text}}
        return ask(server, "messages", user(document, image("messages", WIDE.ljust(2**18))))

    server.engine.max_context = 2000
    ask_about("12\n" * 400)
    assert "12\n" * 400 in seen(server)
    error_of(ask_about("12\n" * 2**16), 413)


def post_text(server, text):
    headers = {"content-type": "application/json", "content-encoding": "gzip"}
    return server.http.post("/v1/chat/completions", content=gzip.compress(text.encode(), 1), headers=headers)


def test_a_large_image_arrives_however_json_escapes_it(server):
    large = WIDE + bytes(range(256)) * 1024
    url = "data:image/png;base64," + base64.encodebytes(large).decode()
    text = json.dumps({"messages": [user(linked("chat/completions", url))]}, indent=1, separators=(",", " : "))
    assert post_text(server, text.replace("/", r"\/").replace("+", r"\u002B")).status_code == 200
    assert ENCODER.files == [large]
    assert error_of(post_text(server, text.replace("+", r"\x")))["code"] == "invalid_image"


def test_only_images_get_the_files_of_a_large_body(server):
    """Whatever else reads the request, such as a chat template, must never get more than the limit on text."""
    history = tool_round("chat/completions")
    history[-1]["content"] = {"data": "QUJD" * 2**16}
    answer = ask(server, "chat/completions", user("Look."), *history, user(image("chat/completions")))
    assert answer.headers[IGNORED] == "messages[2].content.data"
    assert 'returned: {"data":"[file 1]"}' in seen(server)
    assert ENCODER.files == [WIDE]


@pytest.mark.parametrize(
    "value",
    ["some words " * 2**14, r"\u4e2d" * 2**15, "A" * 2**17 + '\\"', "A" * 1024 + '\\"' + "A" * 2**17],
    ids=["words", "escaped Chinese", "quote at the end", "quote inside"],
)
def test_text_under_the_key_of_a_file_counts_as_text(server, value):
    error_of(post_text(server, f'{{"data": "{value}"}}'), 413)


def test_text_is_served_while_images_wait_and_a_client_that_leaves_ends_the_work(server):
    body = {"messages": [user(image("chat/completions"), image("chat/completions", TALL))]}
    client_count = 40  # more than asyncio has threads
    open_requests = server.server.server_state.tasks

    ENCODER.may_work.clear()
    try:
        with ExitStack() as clients:
            for _ in range(client_count):
                client = clients.enter_context(closing(http.client.HTTPConnection(server.url.removeprefix("http://"))))
                client.request("POST", "/v1/chat/completions", json.dumps(body), {"content-type": "application/json"})
            assert wait_until(lambda: ENCODER.files and len(open_requests) == client_count)
            assert ask(server, "chat/completions", user("hi")).status_code == 200
        assert wait_until(lambda: not open_requests)
        # With a router in front, those were its requests. This answer shows that the replica has seen them end too.
        assert ask(server, "chat/completions", user("hi")).status_code == 200
    finally:
        ENCODER.may_work.set()
    assert ask(server, "messages", user(image("messages", TALL))).status_code == 200
    assert WIDE not in ENCODER.files


def test_clients_learn_that_images_work(server):
    assert server.get("/props").json()["modalities"]["vision"] is True
    assert server.get("/v1/models").json()["data"][0]["architecture"]["input_modalities"] == ["text", "image"]


def test_a_server_without_an_encoder_gives_its_reason():
    with running_endpoint(EndpointSettings(), image_encoder=NoImageEncoder("it lacks X: run Y")) as server:
        for api in APIS:
            assert "it lacks X: run Y" in error_of(ask(server, api, user(image(api))))["message"]
            assert "it lacks X" in error_of(ask(server, api, user("a") | {"images": [as_base64(WIDE)]}))["message"]
        assert server.get("/props").json()["modalities"]["vision"] is False
        assert server.get("/v1/models").json()["data"][0]["architecture"]["input_modalities"] == ["text"]
