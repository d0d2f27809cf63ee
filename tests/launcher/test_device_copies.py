"""Real workers whose models reach the communicator late, and only on demand, as those on GPUs."""

import pytest

from .averaging import PROBE, check_outcome, config_with
from .jobs import Job, Statuses

pytestmark = pytest.mark.real

DELAYED = """
from runtime.late_results import delay_results

delay_results()
"""


def test_they_learn_from_each_other_in_pairs(job: Job) -> None:
    def stop_when_both_have_learned(statuses: Statuses) -> None:
        if len([*job.folder.glob("learned-0-*")]) == 2:
            (job.folder / "enough").touch()

    settings = config_with("pairs", 2)
    outcome = job.run(settings, DELAYED + PROBE, [str(job.folder)], stop_when_both_have_learned)
    assert outcome["faults"] == []
    check_outcome("pairs", outcome)
