"""Tokens and passwords are found wherever people put them, and ordinary settings pass.

All tokens are drawn here, in the forms that their services document.
"""

import string
from itertools import cycle
from pathlib import Path
from random import Random

import pytest

from decent import config as configs
from decent.errors import ConfigError
from decent.inputs import credentials
from decent.inputs.credentials import HIDDEN
from decent.launcher import secret_arguments
from decent.launcher.friends.data import OutgoingFiles
from decent.launcher.friends.invitation import OfferedRun

LETTERS = string.ascii_letters
BASE62 = LETTERS + string.digits
HEX = "0123456789abcdef"


def drawn(count: int, alphabet: str = BASE62) -> str:
    return "".join(Random(count).choices(alphabet, k=count))


FORMS = {
    "Hugging Face": "hf_" + drawn(34, LETTERS),
    "Hugging Face, organisation": "api_org_" + drawn(34, LETTERS),
    "Weights & Biases": "wandb_v1_" + drawn(77),
    "GitHub": "ghp_" + drawn(36),
    "GitHub, fine-grained": "github_pat_" + drawn(22) + "_" + drawn(59),
    "GitLab": "glpat-" + drawn(20),
    "OpenAI": "sk-proj-" + drawn(74),
    "Anthropic": "sk-ant-api03-" + drawn(93),
    "AWS": "AKIA" + drawn(16, string.ascii_uppercase),
    "Google": "AIza" + drawn(35),
    "Slack": "xoxb-" + drawn(12, string.digits) + "-" + drawn(24),
    "JWT": f"eyJ{drawn(20)}.eyJ{drawn(40)}.{drawn(43)}",
    "address": f"https://me:{drawn(12)}@example.org/data.zip",
}
NAMED = {
    "token": drawn(12),
    "HF_TOKEN": drawn(9, LETTERS),
    "hub_token": "abcdefghij",
    "WANDB_API_KEY": drawn(40, HEX),
    "wandb_key": drawn(40, HEX),
    "neptuneApiToken": drawn(60) + "==",
    "tracker_token": drawn(32, HEX),
    "aws_secret_access_key": drawn(20) + "/" + drawn(19),
    "db_password": "hunter2",
    "client_secret": drawn(16),
}
SECRETS = [*(("note", value) for value in FORMS.values()), *NAMED.items()]
ORDINARY = [
    ("eos_token", "<|im_end|>"),
    ("pad_token", "<|reserved_special_token_250|>"),
    ("unk_token", "[UNK]"),
    ("bos_token", "endoftext"),
    ("placeholder_token", "sks_dog_01"),
    ("token", "true"),
    ("token", "sks"),
    ("max_tokens", "10000000"),
    ("tokenizer", "EleutherAI/gpt-neox-20b"),
    ("model", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    ("revision", drawn(40, HEX)),
    ("key", "validation_loss_epoch_10"),
    ("hub_token", "null"),
    ("hub_token", "${HF_TOKEN}"),
    ("api_key", "YOUR_API_KEY"),
    ("hf_token", "hf_" + "x" * 34),
    ("password_file", "secrets/db"),
    ("use_auth_token", "True"),
    ("task", "task-specific-adapters-of-the-model-v2"),
    ("data", "https://example.org:8080/a@b"),
]
FILES = {
    "YAML": ("run.yaml", "lr: 1\n{name}: {value}\n"),
    "nested YAML": ("run.yaml", "env:\n  {name}: '{value}'  # ours\n"),
    "TOML": ("run.toml", 'lr = 1\n{name} = "{value}"\n'),
    "JSON": ("run.json", '{{"lr": 1,\n"{name}": "{value}"}}'),
    "INI": ("run.ini", "[hub]\n{name}={value}\n"),
    "assignment": ("train.py", '\n{name}: str = "{value}"'),
    "keyword": ("train.py", "load(\n    {name}='{value}')"),
    "dictionary": ("train.py", 'x = {{\n"{name}": "{value}"}}'),
    "environment": ("train.py", 'import os\nos.environ["{name}"] = "{value}"'),
    "default of a variable": ("train.py", 'import os\nos.getenv("{name}", "{value}")'),
    "default of an option": ("train.py", 'add("--{name}", type=str,\n    default="{value}")'),
    "comment": ("train.py", '\n# {name} = "{value}"'),
    "imported module": ("helper.py", '\n{name} = "{value}"'),
}
ARGUMENTS = ("--{name} {value}", "--{name}={value}", "logger.{name}={value}")


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Path, "home", lambda: tmp_path / "home")
    Path("train.py").write_text("import helper")
    Path("helper.py").write_text("")


def config_with(*arguments: str) -> configs.Config:
    return configs.load({"script": {"file": "train.py", "arguments": arguments}})


@pytest.mark.parametrize(("file", "text"), FILES.values(), ids=FILES)
def test_a_secret_in_a_file_stops_the_invitation(file: str, text: str) -> None:
    config = config_with(file)
    for (name, value), encoding in zip(SECRETS, cycle(["utf-8", "utf-16"])):
        is_settings = not file.endswith(".py")
        content = text.format(name=name, value=value)
        Path(file).write_text(content, encoding if is_settings else "utf-8", newline="\r\n")
        with pytest.raises(ConfigError, match=f"{file}, line 2") as error:
            OfferedRun.of(config)
        assert value not in str(error.value)


@pytest.mark.parametrize(("file", "text"), FILES.values(), ids=FILES)
def test_ordinary_settings_pass(file: str, text: str) -> None:
    for name, value in ORDINARY:
        content = text.format(name=name, value=value)
        assert [*credentials.find_secrets(content, file.endswith(".py"))] == [], content


@pytest.mark.parametrize("place", ARGUMENTS)
def test_a_secret_argument_is_hidden_and_left_out(place: str) -> None:
    for name, value in SECRETS:
        words = ["--push", "--lr", "1", *place.format(name=name, value=value).split(), "last"]
        hidden = credentials.hide_in_arguments(words)
        assert value not in " ".join(hidden)
        assert credentials.hide_in_arguments(hidden) == hidden
        assert credentials.drop_redacted_arguments(hidden)[0] == ["--push", "--lr", "1", "last"]
    for name, value in ORDINARY:
        words = place.format(name=name, value=value).split()
        assert [*credentials.hide_in_arguments(words)] == words


def test_a_line_can_be_declared_harmless() -> None:
    Path("helper.py").write_text(f"key = '{drawn(40, HEX)}'  # not a secret")
    assert "helper.py" in OfferedRun.of(config_with()).files


def test_a_secret_in_a_setting_or_in_the_data_stops_the_invitation() -> None:
    options = {"model": "gpt2", "data": FORMS["address"]}
    with pytest.raises(ConfigError, match="setting data"):
        OfferedRun.of(configs.load({"task": {"name": "finetune", "options": options}}))
    Path("data").mkdir()
    Path("data/labels.json").write_text(f'{{"token": "{drawn(32, HEX)}"}}')  # as in nuScenes
    Path("data/.env").write_text(f"HF_TOKEN={FORMS['Hugging Face']}")
    assert OutgoingFiles([Path("data")]).left_out == ["data/.env"]
    Path("data/notes.txt").write_text(f"\n\nmine: {FORMS['GitHub']}")
    with pytest.raises(ConfigError, match=r"notes\.txt, line 3"):
        OutgoingFiles([Path("data")])


def test_only_this_user_gets_the_secret_back(monkeypatch: pytest.MonkeyPatch) -> None:
    true = config_with("--hub_token", FORMS["Hugging Face"])
    hidden = secret_arguments.hide(true)
    assert hidden.script.arguments == ("--hub_token", HIDDEN)
    assert secret_arguments.reveal(hidden) == true
    monkeypatch.setattr(secret_arguments, "_true_arguments", {})  # as in a later process
    assert secret_arguments.reveal(hidden) == true
    [file] = Path("home").rglob("*.json")
    assert file.stat().st_mode & 0o077 == 0
    file.unlink()
    with pytest.raises(ConfigError, match="--hub_token <secret>"):
        secret_arguments.reveal(hidden)
