"""File locks between concurrent test runs."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def file_lock(path: Path, *, wait: bool = True) -> Iterator[bool]:
    """Yields whether the lock is held, which with `wait` it always is."""
    with path.open("w") as file:
        is_held = True
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            is_held = wait
            if wait:
                print(f"waiting for another process to release {path}", flush=True)
                fcntl.flock(file, fcntl.LOCK_EX)
        yield is_held
