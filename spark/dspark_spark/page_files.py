"""Lists the web chat's static files, which `ui` serves and which need no API key."""

from pathlib import Path

FOLDER = Path(__file__).with_name("ui")
_MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".mjs": "text/javascript", ".woff2": "font/woff2"}


def _list_files() -> dict[str, tuple[str, str]]:
    files = {"/": ("page.html", "text/html")}
    for path in sorted(FOLDER.rglob("*")):
        if path.suffix in _MEDIA_TYPES:
            name = path.relative_to(FOLDER).as_posix()
            files[f"/ui/{name}"] = (name, _MEDIA_TYPES[path.suffix])
    return files


FILES = _list_files()
"""The name in `FOLDER` and the media type of each file, by its URL path."""
