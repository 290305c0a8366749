"""Reads a configuration file or a secret, up to a limit."""

from pathlib import Path

FILE_BYTES_MAX = 1_000_000  # more than any configuration needs; a wrong path must not fill the memory


def read_start(path: Path) -> bytes:
    """The start of a file, one byte more than the limit if it is longer."""
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)


def read_failure(error: Exception) -> str:
    """Why a file could not be read, without its path."""
    return (error.strerror if isinstance(error, OSError) else None) or str(error)
