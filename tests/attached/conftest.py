import pytest

pytest.register_assert_rewrite("attached.compare")

from real.conftest import project as project  # noqa: E402
