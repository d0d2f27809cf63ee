"""One line lets another machine join a run, which sends it settings and script."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import config as configs
from decent.errors import ConfigError, DamagedFile
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends.invitation import ALPHABET, InvitationCode, OfferedRun, received_config

from .test_agreement import OWN, SHARED, choices
from .test_agreement import config as config_of

codes = st.builds(
    InvitationCode,
    st.lists(st.text(max_size=30), max_size=4).map(tuple),
    st.text(max_size=9),
    st.text(),
)


@given(codes)
def test_a_code_is_one_word_that_contains_everything(code: InvitationCode) -> None:
    text = str(code)
    assert {*text} <= {*ALPHABET}
    assert InvitationCode.parse(f" {text}\n") == code


@given(codes, st.data())
def test_a_damaged_code_is_noticed(code: InvitationCode, data: st.DataObject) -> None:
    text = str(code)
    place = data.draw(st.integers(0, len(text) - 1))
    other = data.draw(st.sampled_from(["", *{*ALPHABET, "-", "é"} - {text[place]}]))
    with pytest.raises(ConfigError):
        InvitationCode.parse(text[:place] + other + text[place + 1 :])


@given(choices(SHARED), choices(OWN))
def test_received_settings_fit_those_of_the_run(
    shared: dict[str, object], own: dict[str, object]
) -> None:
    ours = config_of(shared | own)
    offer = OfferedRun.of(ours)
    received = configs.from_dict(received_config(LaunchSettings.of(ours, [0]).settings, offer))
    LaunchSettings.of(received, [1]).check(LaunchSettings.of(ours, [0]), "the first machine")
    assert received.runtime.min_workers == ours.runtime.min_workers


def test_a_run_cannot_choose_what_a_machine_chooses_for_itself() -> None:
    settings = {"runtime.keys": "/home/me/.ssh", "simulation.device": "x", "seed": 3}
    assert received_config(settings, OfferedRun()) == {
        "seed": 3,
        "runtime": {"min_workers": None},
        "simulation": {},
    }
    with pytest.raises(DamagedFile):
        received_config({"task": 1, "task.name": "digits"}, OfferedRun())


def test_all_codes_of_a_run_have_the_same_id() -> None:
    code = InvitationCode(("a:1",), "run", "secret")
    assert code.run == InvitationCode(("b:2", "c:3"), "run", "secret").run
    assert code.run not in (
        InvitationCode((), "run", "other").run,
        InvitationCode((), "other", "secret").run,
    )
