"""File locks between concurrent test runs."""

import fcntl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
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


class SharedLock(ExitStack):
    """A file lock that the threads of this process hold together, from the first `acquire` to the end of the `with`."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self.guard = threading.Lock()
        self.is_held = False

    def acquire(self) -> None:
        with self.guard:
            self.is_held = self.is_held or self.enter_context(file_lock(self.path))
