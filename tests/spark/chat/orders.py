"""Builds a conversation in each API from letters that stand for its roles."""

import json
import re

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.http.anthropic.request import CountRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.tokenizer import decode_with_special

ROLES = {"s": "system", "u": "user", "a": "assistant", "c": "assistant", "w": "assistant", "r": "tool"}
"""c is a call, w a call with words, and r a result."""


def pieces(letters):
    """Each message's letter and text, and the id of the latest call."""
    call_id = "none"
    for index, letter in enumerate(letters):
        call_id = f"id{index}" if letter in "cw" else call_id
        yield letter, "" if letter == "c" else f"({letter}{index})", call_id


def arguments(call_id):
    return json.dumps({"x": f"[{call_id}]"})


def as_chat(letters, tools):
    messages = [
        {"role": ROLES[letter], "content": text}
        | (
            {"tool_calls": [{"id": call_id, "function": {"name": "f", "arguments": arguments(call_id)}}]}
            if letter in "cw"
            else {}
        )
        | ({"tool_call_id": call_id} if letter == "r" else {})
        for letter, text, call_id in pieces(letters)
    ]
    request = ChatRequest.model_validate({"messages": messages, "tools": [{"function": {"name": "f"}}] * tools})
    return chat_conversation(request, request.messages)


def as_response(letters, tools):
    items = []
    for letter, text, call_id in pieces(letters):
        if letter == "r":
            items.append({"type": "function_call_output", "call_id": call_id, "output": text})
        elif text:
            items.append({"role": "developer" if letter == "s" else ROLES[letter], "content": text})
        if letter in "cw":
            items.append({"type": "function_call", "call_id": call_id, "name": "f", "arguments": arguments(call_id)})
    body = {"input": items, "tools": [{"type": "function", "name": "f"}] * tools}
    return ResponseRequest.model_validate(body).as_conversation()


def as_message(letters, tools):
    messages = []
    for letter, text, call_id in pieces(letters):
        result = {"type": "tool_result", "tool_use_id": call_id, "content": text}
        blocks = [result if letter == "r" else {"type": "text", "text": text}]
        if letter in "cw":
            blocks.append({"type": "tool_use", "id": call_id, "name": "f", "input": json.loads(arguments(call_id))})
        messages.append({"role": "user" if letter == "r" else ROLES[letter], "content": blocks})
    return CountRequest.model_validate({"messages": messages, "tools": [{"name": "f"}] * tools}).as_conversation(True)


def prompt(model, letters, api=as_chat, tools=True):
    tokenizer, adapter = model
    return decode_with_special(tokenizer, api(letters, tools).prompt(tokenizer, adapter, 10**5)).decode()


def texts(text):
    return re.findall(r"\([a-z]\d+\)", text)
