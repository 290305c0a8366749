"""Locks a file or a directory against other processes, on every operating system."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import filelock


@contextmanager
def locked(path: Path, *, wait: bool = False) -> Iterator[None]:
    """Hold an exclusive lock, which also ends with the process. A missing file is created.

    Raises:
        BlockingIOError: another process holds it, and `wait` is false.
        OSError: the file cannot be created.
    """
    with ExitStack() as stack:
        if filelock.has_fcntl:
            descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_RDWR | os.O_CREAT, 0o666)
            stack.callback(os.close, descriptor)
            if not filelock.lock_descriptor(descriptor, blocking=wait):
                raise BlockingIOError(f"{path} is locked")
        else:  # Windows cannot open a directory
            file = path / ".lock" if path.is_dir() else path
            try:
                stack.enter_context(filelock.FileLock(file, blocking=wait, thread_local=False))
            except filelock.Timeout:
                raise BlockingIOError(f"{path} is locked") from None
        yield
