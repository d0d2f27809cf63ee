"""Text as editors and shells save it."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import config, topology
from decent.errors import ConfigError, InputError
from decent.files import keys, text_files
from decent.files.limits import OverLimit
from decent.inputs.churn import read_churn
from decent.inputs.host_list import Host, parse_hosts

TEXTS = st.text(st.characters(exclude_categories=["Cs", "Cc"], exclude_characters="\ufeff"))
RING = "\n# Büro\nfamily = 'ring'\nworkers = 4\n"
PAIR = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7", "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6"
KEYS = f'\n# Büro\npublic = "{PAIR[0]}"\nsecret = "{PAIR[1]}"'
FILES: dict[str, tuple[str, Callable[[Path], object], object]] = {
    "run.toml": ("\n# Büro\nsteps = 500\n", lambda path: config.load(path).steps, 500),
    "RING.TOML": (RING, lambda path: topology.load(path).n, 4),
    "graph.csv": ("a,b\nb,Büro\n", lambda path: topology.load(path).n, 3),
    "hosts.txt": ("a:2\n# Büro\n", lambda path: parse_hosts(str(path)), [Host("a", 2)]),
    "trace.csv": ("0,add,a\n0,add,Büro\n", lambda path: read_churn(path).workers, 2),
    "mine.key": (KEYS, keys.read_keys, keys.Keys(*PAIR)),
}


@given(st.lists(TEXTS), st.sampled_from(["utf-8", "utf-8-sig"]), st.sampled_from(["\r\n", "\r"]))
def test_utf_8_is_read_in_every_form(lines: list[str], encoding: str, end: str) -> None:
    assert text_files.decode(end.join(lines).encode(encoding)) == "\n".join(lines)


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("encoding", "line"), [("cp1252", 2), ("utf-16", 1), ("utf-16-le", 1), ("utf-32-be", 1)]
)
def test_other_encodings_are_refused(tmp_path: Path, name: str, encoding: str, line: int) -> None:
    text, read, expected = FILES[name]
    path = tmp_path / name
    path.touch(0o600)
    path.write_text(text, "utf-8-sig", newline="\r\n")
    assert read(path) == expected
    path.write_text(text, encoding, newline="\r\n")
    with pytest.raises(InputError) as caught:
        read(path)
    assert str(caught.value) == f"{path}: line {line} is not UTF-8 text. Save the file as UTF-8"


@pytest.mark.parametrize(("suffix", "module"), [("gz", gzip), ("bz2", bz2), ("XZ", lzma)])
def test_the_limit_holds_for_the_unpacked_text(tmp_path: Path, suffix: str, module: Any) -> None:
    path = tmp_path / f"a.{suffix}"
    path.write_bytes(module.compress(b"a" * 1000))
    assert text_files.read(path, 1000) == "a" * 1000
    with pytest.raises(OverLimit):
        text_files.read(path, 999)


def test_curly_quotes_are_named(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("[task]\nname = “digits”\n")
    with pytest.raises(ConfigError) as caught:
        config.load(tmp_path / "run.toml")
    assert "quotes" in caught.value.remedy
    assert "line 2" in caught.value.message
