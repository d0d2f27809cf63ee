"""What an invitation says about data that are not sent."""

import pytest

from decent.cli.invite import _print_files, outermost_paths
from decent.launcher.friends.data import OutgoingFiles
from decent.launcher.friends.invitation import OfferedRun
from decent.launcher.friends.requirements import RequiredDataPath, Requirements


@pytest.mark.parametrize(
    ("opened", "advised"),
    [
        (["data/power.csv", "data"], ["data"]),
        (["./data/", "data/a/b.csv"], ["./data/"]),
        (["data", "data2/a.csv", "b.csv"], ["data", "data2/a.csv", "b.csv"]),
    ],
)
def test_a_file_is_not_named_next_to_its_folder(opened: list[str], advised: list[str]) -> None:
    assert outermost_paths(opened) == advised


@pytest.mark.parametrize("is_private", [False, True])
def test_only_a_run_with_shared_data_advises_to_send_them(
    capsys: pytest.CaptureFixture[str], is_private: bool
) -> None:
    needs = Requirements(data=[RequiredDataPath("lab_a.npz")])
    _print_files(OfferedRun(requirements=needs, is_private=is_private), OutgoingFiles([], []), [])
    said = capsys.readouterr().err
    assert "Others do not receive lab_a.npz." in said
    assert ("--send" in said) != is_private
