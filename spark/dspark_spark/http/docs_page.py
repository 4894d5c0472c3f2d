"""An OpenAPI document as one HTML page that loads nothing, so that it works without the internet."""

import json
import re
from collections.abc import Mapping
from html import escape
from typing import Any

_STYLE = """
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 64rem; margin: 2rem auto; padding: 0 1rem }
h3 { margin: 2rem 0 0; font-family: ui-monospace, monospace }
p { margin: .4rem 0 }
pre { padding: .6rem; border-radius: 4px; background: #8882; white-space: pre-wrap }
table { width: 100%; border-collapse: collapse; table-layout: fixed }
td { padding: .25rem .8rem .25rem 0; border-top: 1px solid #8884; vertical-align: top; overflow-wrap: anywhere }
td:last-child { width: 45% }
"""


def docs_page(document: Mapping[str, Any]) -> str:
    title = escape(f"{document['info']['title']} {document['info']['version']}: HTTP API")
    routes = (
        _render_route(method, path, operation)
        for path, item in document["paths"].items()
        for method, operation in item.items()
    )
    objects = (_render_object(name, schema) for name, schema in sorted(document["components"]["schemas"].items()))
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f'<link rel="icon" href="data:,"><title>{title}</title><style>{_STYLE}</style><h1>{title}</h1>'
        '<p>For programs: <a href="openapi.json">openapi.json</a>. Errors are an <a href="#ErrorBody">ErrorBody</a>,'
        ' under /v1/messages a <a href="#MessagesErrorBody">MessagesErrorBody</a>.'
        f"<h2>Routes</h2>{''.join(routes)}<h2>Objects</h2>{''.join(objects)}</html>"
    )


def _render_route(method: str, path: str, operation: Mapping[str, Any]) -> str:
    answer, *streamed = operation["responses"]["200"]["content"].values()
    text = f"<h3>{method.upper()} {escape(path)}</h3><p>{_render_prose(operation['summary'] or '')}"
    if "security" in operation:
        text += " Needs <code>Authorization: Bearer KEY</code>."
    if "requestBody" in operation:
        [body] = operation["requestBody"]["content"].values()
        text += f"<p>Takes {_render_type(body['schema'])}:<pre>{escape(json.dumps(body['example']))}</pre>"
    events = ", or with <code>stream</code> server-sent events" if streamed else ""
    return f"{text}<p>Returns {_render_type(answer['schema'])}{events}."


def _render_object(name: str, schema: Mapping[str, Any]) -> str:
    required = schema.get("required", ())
    rows = "".join(
        f"<tr><td><code>{escape(key)}</code>{' <b>required</b>' if key in required else ''}"
        f"<td>{_render_type(value)}<td>{_render_prose(value.get('description', ''))}"
        for key, value in sorted(schema["properties"].items(), key=lambda item: item[0] not in required)
    )
    return f'<h3 id="{name}">{name}</h3><p>{_render_prose(schema.get("description", ""))}<table>{rows}</table>'


def _render_type(schema: Mapping[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f'<a href="#{name}">{name}</a>'
    if "anyOf" in schema:
        return " | ".join(map(_render_type, schema["anyOf"]))
    if "enum" in schema or "const" in schema:
        return escape(" | ".join(map(json.dumps, schema.get("enum") or [schema["const"]])))
    if "items" in schema:
        return f"[{_render_type(schema['items'])}]"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"{{string: {_render_type(schema['additionalProperties'])}}}"
    return str(schema.get("type", "any"))


def _render_prose(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
