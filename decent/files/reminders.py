"""Explain a wait that has no time limit, while the waiting thread is blocked.

A worker's loops use `runtime.shared.waiting`, which also informs the launcher.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decent.files.worker_log import LOG_VARIABLE, say

REMIND_S = 30.0
"""after this time a wait is explained"""
AGAIN_S = 300.0
"""time between further messages, because these waits may rightly last for hours"""


def _tell_user(text: str) -> None:
    if LOG_VARIABLE in os.environ:
        say(text)
    else:
        print(text, file=sys.stderr, flush=True)


@contextmanager
def reminding(
    describe: Callable[[], str], tell: Callable[[str], object] = _tell_user
) -> Iterator[None]:
    """Pass the text of `describe` to `tell` if the block lasts long, unless that text is empty.

    It should say what is awaited, and what the user can do. Both are called in another thread.
    """
    has_ended = threading.Event()

    def remind() -> None:
        pause_s = REMIND_S
        while not has_ended.wait(pause_s):
            text = describe()
            if text and not has_ended.is_set():
                tell(text)
            pause_s = AGAIN_S if text else REMIND_S

    threading.Thread(target=remind, name="reminder", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
