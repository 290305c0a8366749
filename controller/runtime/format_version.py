"""Refuses stored JSON documents that a newer release has written. docs/reference/formats.md lists them."""

from pathlib import Path
from typing import Any

from controller.runtime.documents import load_json, read_file
from metrics.errors import BadDataError

VERSION_KEY = "schema_version"


class NewerFormatError(BadDataError):
    """Stored data has a format that this release does not know; it must stay as it is."""


def check_version(path: Path, document: object, supported: int) -> None:
    """Raise `NewerFormatError` if the document from `path` has a higher version; one without any is the oldest."""
    version = str(document.get(VERSION_KEY, 0)) if isinstance(document, dict) else "0"
    if not version.isdecimal() or int(version) > supported:
        raise NewerFormatError(f"{path}: expected format {supported} at most, got {version!r}: use a newer IACE")


def read_document(path: Path, supported: int) -> dict[str, Any]:
    """The fields of a JSON file that IACE can do without; none if it is missing or damaged.

    Raises:
        NewerFormatError: it has a higher version than `supported`.
    """
    try:
        document = load_json(read_file(path))
    except OSError, ValueError:
        return {}
    check_version(path, document, supported)
    return {key: value for key, value in document.items() if key != VERSION_KEY} if isinstance(document, dict) else {}
