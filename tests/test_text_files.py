"""Text as editors and shells save it."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import config, topology
from decent.errors import ConfigError, InputWarning
from decent.files import keys, text_files
from decent.inputs.host_list import Host, parse_hosts

TEXTS = st.text(st.characters(exclude_categories=["Cs", "Cc"], exclude_characters="\ufeff"))
MARKED = {
    "utf-8": b"",
    "utf-8-sig": b"",
    "utf-16": b"",
    "utf-16-le": codecs.BOM_UTF16_LE,
    "utf-16-be": codecs.BOM_UTF16_BE,
    "utf-32-be": codecs.BOM_UTF32_BE,
}


@given(st.lists(TEXTS), st.sampled_from(sorted(MARKED)), st.sampled_from(["\n", "\r\n", "\r"]))
def test_unicode_is_read_in_every_form(lines: list[str], encoding: str, end: str) -> None:
    data = MARKED[encoding] + end.join(lines).encode(encoding)
    assert text_files.decode(data) == "\n".join(lines)
    assert not text_files.encoding_of(data).guessed


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_is_recognised_without_a_mark(encoding: str) -> None:
    text = "steps = 500 # Größe\n"
    assert text_files.decode(text.encode(encoding)) == text


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1252", "ein Café, größer"),
        ("cp1252", "# Büro\nberlin:2\n"),
        ("cp1252", "a shoe from São Paulo"),
        ("cp1251", "красный ботинок и синяя шляпа"),
        ("cp1251", "file_name,text\n0.png,красный ботинок и синяя шляпа\n1.png,a blue hat\n"),
        ("gbk", "红色的鞋"),
        ("shift_jis", "赤い靴と青い帽子とコートの写真です。"),
        ("euc_kr", "빨간 신발과 파란 모자"),
    ],
)
def test_an_old_code_page_is_guessed_with_a_warning(
    tmp_path: Path, encoding: str, text: str
) -> None:
    path = tmp_path / "old.txt"
    path.write_bytes(text.encode(encoding))
    with pytest.warns(InputWarning, match="UTF-8"):
        assert text_files.read(path) == text


def test_a_damaged_byte_does_not_change_the_encoding() -> None:
    data = "ein Café, größer".encode() + b" \xe9"
    assert text_files.decode(data) == "ein Café, größer \N{REPLACEMENT CHARACTER}"
    assert text_files.encoding_of(data).guessed


def test_texts_of_one_folder_have_one_code_page() -> None:
    """Each alone is too short to guess from."""
    texts = ["красный", "синий", "шляпа", "два ботинка"]
    encoded = [each.encode("cp1251") for each in texts]
    found = text_files.common_encoding([*encoded, b"plain", "größer".encode()])
    assert found is not None
    assert [text_files.decode(each, found) for each in encoded] == texts
    assert text_files.common_encoding([b"plain", "größer".encode()]) is None


# every kind of file that people write

RING = "# Büro\nfamily = 'ring'\nworkers = 4\n"
KEYS = keys.Keys(
    "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7", "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6"
)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.filterwarnings("ignore::decent.errors.InputWarning")
def test_all_kinds_of_files_are_read_in_any_encoding(tmp_path: Path, encoding: str) -> None:
    def save(name: str, text: str) -> Path:
        path = tmp_path / name
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        path.chmod(0o600)
        return path

    assert config.load(save("run.toml", "# Büro\nsteps = 500\n")).steps == 500
    assert topology.load(save("RING.TOML", RING)).n == 4
    assert parse_hosts(str(save("hosts.txt", "# Büro\nberlin:2\noslo\n"))) == [
        Host("berlin", 2),
        Host("oslo", 1),
    ]
    pair = f'# Büro\npublic = "{KEYS.public}"\nsecret = "{KEYS.secret}"\n'
    assert keys.read_keys(save("mine.key", pair)) == KEYS


def test_curly_quotes_are_named(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("[task]\nname = “digits”\n")
    with pytest.raises(ConfigError) as caught:
        config.load(tmp_path / "run.toml")
    assert "quotes" in caught.value.remedy
    assert "line 2" in caught.value.message
