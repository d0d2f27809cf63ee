import pytest
from torch import Tensor

from decent.user_scripts.fast_forward.past import READERS, Past, observe_reads

pytest.register_assert_rewrite("attached.compare")

from real.conftest import project as project  # noqa: E402


@pytest.fixture
def past(monkeypatch: pytest.MonkeyPatch) -> Past:
    """A past that sees the reads of tensors during a test."""
    for name in READERS:
        monkeypatch.setattr(Tensor, name, getattr(Tensor, name))
    past = Past()
    observe_reads(past.on_read)
    return past
