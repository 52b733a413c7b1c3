"""SHA-384 of a signed message, computed while the caller goes on with the next portion.

The hash takes longer than reading, AES and writing together, and `hashlib` releases the GIL. Each portion gets its own
thread, because an executor refuses work once the main thread has ended, as in an `atexit` handler.
"""

import hashlib
from collections import deque
from threading import Thread
from typing import Final

PARALLEL_BYTES_MIN: Final = 256 << 10
"""Less content is hashed in about the time that a thread takes to start."""
PENDING_MAX: Final = 3
"""Bounds the memory. With only one, nothing would be hashed until the caller had woken up."""


class MessageHash:
    """Not thread-safe."""

    def __init__(self) -> None:
        self._hash = hashlib.sha384()
        self._pending: deque[Thread] = deque()

    def update(self, content: bytes | memoryview) -> None:
        """The caller must not modify `content` afterwards."""
        previous = self._pending[-1] if self._pending else None
        if len(content) < PARALLEL_BYTES_MIN:
            self._update_after(previous, content)
            return
        thread = Thread(target=self._update_after, args=(previous, content), name="keycluster-hash")
        thread.start()
        self._pending.append(thread)
        if len(self._pending) > PENDING_MAX:
            self._pending.popleft().join()

    def digest(self) -> bytes:
        self.update(b"")
        return self._hash.digest()

    def _update_after(self, previous: Thread | None, content: bytes | memoryview) -> None:
        if previous is not None:
            previous.join()
        self._hash.update(content)
