"""A client that sends requests while something else happens."""

import contextlib
import threading
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def uninterrupted(what: str, request: Callable[[], object]) -> Iterator[None]:
    """Repeats a request before, during and after the block. None may fail."""
    failures: list[str] = []
    is_done = threading.Event()

    def repeat() -> None:
        while not is_done.wait(0.3):
            try:
                request()
            except (AssertionError, RuntimeError) as error:
                failures.append(str(error))

    request()
    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    request()
    assert not failures, f"{what}: {len(failures)} requests failed, first: {failures[0]}"
