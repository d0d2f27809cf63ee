"""Settings of an ensemble are stored unchanged, and errors name the field."""

from pathlib import Path

import pytest

from decent import config
from decent.errors import ConfigError
from decent.experts.model.settings import Settings, load
from decent.inputs import finder


def test_settings_are_stored_unchanged(tmp_path: Path) -> None:
    settings = load(None, ["router.options.width=48", "partition.balance=inf", "data.latent=none"])
    assert settings.router.options == {"width": 48}
    (tmp_path / "settings.toml").write_text(settings.to_toml())
    assert load(tmp_path / "settings.toml") == settings
    assert load() == Settings()


@pytest.mark.parametrize("path", finder.included_files("launch/experts").values(), ids=str)
def test_settings_that_come_with_decent_are_valid(path: Path) -> None:
    assert load(path.stem) == load(path)


def test_an_unknown_name_lists_the_known_ones() -> None:
    with pytest.raises(ConfigError, match=r"digts.*Did you mean digits"):
        load("digts")


@pytest.mark.parametrize(
    ("override", "said"),
    [
        ("data.sorce=x", r"unknown key data\.sorce.*Did you mean data\.source"),
        ("expert.learning_rate=1", r"unknown key expert\.learning_rate"),
        ("expert.balanced=true", r"unknown key expert\.balanced"),
        ("steps=3", "unknown key steps"),
        ("partition.method=magic", "partition.method"),
        ("partition.experts=0", r"partition\.experts = 0"),
        ("partition.fine=7", r"partition\.fine = 7 .*partition\.experts = 8"),
        ("partition.balance=-0.1", r"partition\.balance = -0.1"),
        ("partition.balance=nan", r"partition\.balance = nan"),
        ("data.validation=1.0", r"data\.validation = 1\.0"),
        ("router.lr=0", r"router\.lr = 0 .*1e-12"),
        ("expert.steps=0", r"expert\.steps = 0"),
        ("expert.ema=1.0", r"expert\.ema = 1\.0"),
        ("expert.decay=2", r"expert\.decay = 2"),
        ("sampling.steps=many", r"sampling\.steps = 'many'"),
    ],
)
def test_invalid_settings_are_refused(override: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        load(None, [override])


def test_fewer_fine_clusters_than_experts_matter_only_to_features() -> None:
    assert load(None, ["partition.fine=1", "partition.method=random"]).partition.fine == 1


def test_a_folder_with_the_same_name_does_not_hide_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("digits").mkdir()
    assert load("digits").data.source == "digits"
    assert config.load("digits").task.name == "digits"
