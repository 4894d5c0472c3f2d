"""A chat template that takes image parts decides where the images stand."""

from types import SimpleNamespace

import pytest

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.chat import families

TEMPLATE = """
{%- set images = namespace(count=0) -%}
{%- if tools %}{{ tools | tojson }}{% endif -%}
{%- for m in messages -%}
  ({{ m.role }})
  {%- for call in m.tool_calls %}{{ '<tool_call>\\n' + call.function | tojson + '\\n</tool_call>' }}{% endfor -%}
  {%- if m.content is string -%}
    {{ m.content }}
  {%- elif m.role == 'tool' -%}
    "{{ m.content | map(attribute='text') | join }}"
    {%- for part in m.content if part.type == 'image' %}IN_RESULT{% endfor -%}
  {%- else -%}
    {%- for part in m.content if part.type == 'text' or not hide_images -%}
      {%- if part.type == 'image' -%}
        {%- set images.count = images.count + 1 -%}
        {%- if add_vision_id %}Picture {{ images.count }}: {% endif %}[IMG]
      {%- else %}{{ part.text | trim }}{% endif -%}
    {%- endfor -%}
  {%- endif -%}
{%- endfor -%}
"""
IMAGE = {"type": "image", "data": "unread"}
CALL = {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "look"}}]}


def message(role, *parts):
    return {"role": role, "content": [part if part is IMAGE else {"type": "text", "text": part} for part in parts]}


def render(*messages, in_result="[IMG]", **fields):
    """Return the prompt, with the number of each image in braces."""
    tokenizer = families.tokenizer_of(TEMPLATE.replace("IN_RESULT", in_result))
    request = ChatRequest.model_validate({"messages": list(messages), **fields})
    conversation = chat_conversation(request, request.messages, image_refusal=None)
    images = {
        part.placeholder: SimpleNamespace(pieces=tokenizer.encode(f"{{{number}}}"))
        for number, part in reversed(list(enumerate(conversation.image_parts, 1)))
    }
    ids = conversation.with_images(images, ()).prompt(tokenizer, probe_template(tokenizer), 9999)
    return decode_with_special(tokenizer, ids).decode()


def test_the_template_numbers_the_images_and_trims_the_text_beside_them():
    prompt = render(message("user", IMAGE, " or ", IMAGE), chat_template_kwargs={"add_vision_id": True})
    assert prompt == "(user)Picture 1: {1}orPicture 2: {2}"


@pytest.mark.parametrize(("in_result", "expected"), [("[IMG]", '"ab"{2}'), ("", "a{2}b")])
def test_a_tool_s_image_stands_where_the_template_puts_it_and_is_never_dropped(in_result, expected):
    messages = [message("user", IMAGE), CALL, message("tool", "a", IMAGE, "b"), message("user", IMAGE, " c")]
    assert render(*messages, in_result=in_result).endswith(f"(tool){expected}(user){{3}}c")


def test_a_typed_marker_takes_no_image():
    assert render(message("user", "[IMG] is ", IMAGE)) == "(user)[IMG] is {1}"


def test_an_image_that_the_template_would_drop_is_kept():
    assert render(message("user", "a", IMAGE), chat_template_kwargs={"hide_images": True}) == "(user)a{1}"


def test_a_message_with_an_image_can_be_continued():
    assert render(message("user", IMAGE, "a"), continue_final_message=True) == "(user){1}a"
