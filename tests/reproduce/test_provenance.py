"""A kept result is used again only by the code that has produced it."""

from pathlib import Path

import pytest

from experiments.tools.reproduce import provenance
from experiments.tools.reproduce.provenance import KeptResults, describe_commit, digest_experiment


@pytest.mark.parametrize(
    ("file", "is_code"),
    [
        ("decent/worker/rule.py", True),
        ("experiments/own/experiment.py", True),
        ("experiments/shared.py", True),
        ("experiments/tools/testbed/switch.py", True),
        ("experiments/own/README.md", False),
        ("experiments/other/experiment.py", False),
    ],
)
def test_a_result_is_computed_again_if_its_code_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, is_code: bool
) -> None:
    monkeypatch.setattr(provenance, "PACKAGE", tmp_path / "decent")
    monkeypatch.setattr(provenance, "TOOLS", tmp_path / "experiments/tools")
    for folder in (
        "decent/worker",
        "experiments/tools/testbed",
        "experiments/own",
        "experiments/other",
    ):
        (tmp_path / folder).mkdir(parents=True)

    def result_with(text: str) -> str:
        (tmp_path / file).write_text(text)
        code = digest_experiment(tmp_path / "experiments/own")
        return KeptResults(tmp_path / "kept.jsonl").get(code, ("text", 0.1), lambda: text)

    assert result_with("old") == "old"
    assert result_with("new") == ("new" if is_code else "old")


@pytest.mark.parametrize("line", ['[["text"], 1]', '["code", ["text"], 1', ""])
def test_a_line_without_code_or_end_is_not_used(tmp_path: Path, line: str) -> None:
    (tmp_path / "kept.jsonl").write_text(line + "\n")
    assert KeptResults(tmp_path / "kept.jsonl").get("code", ["text"], lambda: 2) == 2


def test_a_folder_without_git_has_no_commit(tmp_path: Path) -> None:
    assert describe_commit(tmp_path) == "unknown"
