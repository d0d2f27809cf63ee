"""Read rows, dictionaries from column to value, from the files of a data set.

.json .jsonl      a row on each line, a list of rows, or a table that contains one; also .ndjson
.csv .tsv         a line near the top names the columns
.parquet .arrow   need the library datasets, like its saved folders and its names on the hub
other text        rows whose only column is `text`

Files may be compressed. They are read bit by bit, so they may be larger than the memory. JSON and
CSV are not read by datasets, which refuses a whole file for one odd row.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial
from io import StringIO
from itertools import batched, chain
from pathlib import Path, PurePath
from typing import Any, TextIO

import fsspec

from decent.errors import TaskError
from decent.extras import import_extra
from decent.files import text_files
from decent.files.text_files import FOR_TEST, FOR_TRAINING, Opener
from decent.inputs.tables.named import TOO_LONG, Table
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import NOT_JSON, read_json_lines

Row = dict[str, Any]
Problems = Counter[str]
"""what cannot be used, such as "lines that are not JSON", and how often"""
Data = Path | str
"""a file or folder, or the name of a data set on the hub"""
READ_SIZE = 1 << 20
"""characters that are read at once"""
CONTINUES = "decent.continues"
"""a column of rows that are only a part of a long text"""
ONE_VALUE = re.compile(r"\[\s*\{(?!.*\]\s*\n\s*\S)|[\[{][ \t]*\n")
"""the start of a list of rows, or of a value on several lines"""
TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow")
TESTS = "files for a test or validation"
DESCRIPTIONS = re.compile(r"(readme|licen[cs]e)(\.\w+)?|dataset_infos?\.json", re.IGNORECASE)
"""files that describe the tables next to them"""


def find_data(name: str) -> Data:
    """Resolve a data set's name to an absolute path, unless it is a hub name, OWNER/NAME."""
    path = Path(name).expanduser()
    is_name = re.fullmatch(r"\w[\w.-]*/\w[\w.-]*(:[\w.-]+)?", name) and not path.parent.exists()
    return name if is_name and path.suffix not in (*TABLES, ".txt") else path.resolve()


def find_files(root: Path) -> list[Path]:
    """Return the file `root`, or the files in this folder and its subfolders that are not hidden.

    Raises TaskError if there are none.
    """
    if not root.exists():
        raise TaskError(f"there is no file or folder {root}", remedy="check task.data")
    found = text_files.find_files(root)
    if not found:
        raise TaskError(f"the folder {root} has no files", remedy="check task.data")
    return found


def find_test_files(paths: Collection[PurePath]) -> set[PurePath]:
    """Return those of these relative `paths` that belong to a test split, unless all do.

    A name such as `test` or `dev-001` counts anywhere. Next to files for training, so does any
    word, as in `chat_val.jsonl`.
    """
    words = {each: {*re.split("[^a-z]", each.as_posix().lower())} for each in paths}
    found = {e for e in paths if FOR_TEST & {*re.split(r"[/.]|[-_]?\d", e.as_posix().lower())}}
    if any(each & FOR_TRAINING for each in words.values()):
        found |= {e for e in paths if words[e] & FOR_TEST and not words[e] & FOR_TRAINING}
    return found if len(found) < len(paths) else set()


def dataset_bytes(data: Data) -> int:
    """Return the size of the data set in bytes."""
    if isinstance(data, str):
        return sum(split.data.nbytes for split in _load_from_hub(data).values())
    return sum(path.stat().st_size for path in find_files(data))


@dataclass
class RowReader:
    """Reads the rows of a data set, skipping those for which `keep()` is false.

    Unreadable entries are counted in `skipped`, and those that may be misread in `doubts`. The
    known `columns` identify a CSV file's header, and `from_cells` converts its rows.
    """

    skipped: Notes = field(default_factory=Notes)
    keep: Callable[[], bool] = lambda: True
    columns: Collection[str] = ()
    from_cells: Callable[[Row], Row] = lambda row: row
    doubts: Notes = field(default_factory=Notes)
    line: int = 0
    """where the latest row begins; 0 if its file does not have a row on each line"""

    def read(self, data: Data) -> Iterator[tuple[str, Row]]:
        """Yield each row with its source, the subfolder or file that it comes from."""
        if isinstance(data, str):
            yield from ((data, row) for row in self._read_splits(_load_from_hub(data)))
            return
        for path in self._find_data_files(data):
            source = path.relative_to(data).parts[0] if path != data else path.name
            self._begin_file("" if path == data else path.relative_to(data).as_posix())
            with TaskError.about(path, remedy="check that this file is complete, or remove it"):
                try:
                    for row in self._read_path(path):
                        yield source, row
                except BadLine as error:
                    inside = f", {self.skipped.file}" if path.suffix.lower() == ".zip" else ""
                    raise TaskError(f"{path}{inside}: {error}", remedy=error.remedy) from None

    def _begin_file(self, name: str) -> None:
        self.skipped.file = name
        self.doubts.file = name
        self.line = 0

    def _find_data_files(self, root: Path) -> Iterator[Path]:
        """Yield the data files under `root`; a folder from `save_to_disk` is yielded as a whole."""
        files = find_files(root)
        saved = [
            path.parent
            for path in files
            if path.name == "dataset_dict.json"
            or (path.name == "state.json" and any(path.parent.glob("*.arrow")))
        ]
        saved = [each for each in saved if not any(other in each.parents for other in saved)]
        files = [path for path in files if not any(folder in path.parents for folder in saved)]
        has_tables = saved or any(suffix in TABLES for path in files for suffix in path.suffixes)
        tests = find_test_files([path.relative_to(root) for path in saved + files])
        for path in saved + files:
            if path.relative_to(root) in tests:
                self.skipped.counts[TESTS] += 1
            elif has_tables and path != root and DESCRIPTIONS.fullmatch(path.name):
                self.skipped.counts[f"the file {path.name}"] += 1
            else:
                yield path

    def _read_path(self, path: Path) -> Iterator[Row]:
        suffix = path.suffix.lower()
        if path.is_dir():
            datasets = import_extra("datasets", path.name)
            yield from self._read_splits(datasets.load_from_disk(str(path)))
        elif suffix == ".arrow":
            datasets = import_extra("datasets", path.name)
            yield from self._read_splits(datasets.Dataset.from_file(str(path)))
        elif suffix == ".zip":
            archive = fsspec.filesystem("zip", fo=str(path), skip_instance_cache=True)
            members = [e for e in archive.find("") if not re.search(r"(^|/)(\.|__MACOSX)", e)]
            tests = find_test_files([*map(PurePath, members)])
            for member in sorted(members):
                if PurePath(member) in tests:
                    self.skipped.counts[TESTS] += 1
                else:
                    self._begin_file(member)
                    opener = partial(archive.open, member)
                    yield from self._read_file(PurePath(member), opener, f"{path}, {member}")
            archive.close()
        else:
            name = text_files.uncompressed_name(path)
            yield from self._read_file(name, partial(text_files.open_bytes, path), path)

    def _read_file(self, name: PurePath, opener: Opener, shown: object) -> Iterator[Row]:
        suffix = name.suffix.lower()
        with opener() as file:
            if suffix == ".parquet":
                parquet = import_extra("pyarrow.parquet", name.name, "datasets")
                yield from self._read_arrow_batches(parquet.ParquetFile(file).iter_batches(1000))
                return
            if suffix not in TABLES and not text_files.is_text(file.read(text_files.SAMPLE)):
                self.skipped.counts[f"files that are not text ({name.suffix or name.name})"] += 1
                return
        with text_files.open_text(opener, shown) as text:
            if suffix in (".jsonl", ".ndjson"):
                yield from self._read_lines_of_json(text)
            elif suffix == ".json":
                yield from self._read_json(text)
            elif suffix in (".csv", ".tsv"):
                yield from self._read_csv(text, "\t" if suffix == ".tsv" else ",")
            else:
                yield from self._read_text(text)

    # Arrow

    def _read_splits(self, loaded: Any) -> Iterator[Row]:
        """Yield the rows of a `Dataset`, or of the split for training in a `DatasetDict`."""
        if isinstance(loaded, dict):
            first = min(loaded, key=FOR_TEST.__contains__)
            chosen = next((name for name in loaded if "train" in name), first)
            for name in loaded.keys() - {chosen}:
                self.skipped.counts[f"the split {name}"] += len(loaded[name])
            loaded = loaded[chosen]
        classes = getattr(loaded.features.get("label"), "names", None)
        for numbers in batched(range(len(loaded)), 1000, strict=False):
            kept = [number for number in numbers if self.keep()]
            columns = loaded[kept] if kept else {}
            if classes and kept:  # the class with the number 0 does not mean "false"
                names = dict(enumerate(classes))
                columns["label"] = [*map(names.get, columns["label"])]
            for values in zip(*columns.values(), strict=True):
                yield dict(zip(columns, values, strict=True))

    def _read_arrow_batches(self, batches: Iterable[Any]) -> Iterator[Row]:
        for batch in batches:
            kept = [number for number in range(len(batch)) if self.keep()]
            yield from batch.take(kept).to_pylist() if kept else ()

    # JSON

    def _parse_json_lines(self, lines: Iterable[str]) -> Iterator[Row]:
        for line, value in read_json_lines(lines, self.doubts, self.keep):
            self.line = line
            if value is NOT_JSON:
                self.skipped.add("lines that are not JSON", line)
            else:
                yield from self._json_value_as_row(value)

    def _read_lines_of_json(self, file: TextIO) -> Iterator[Row]:
        """Yield the rows of a JSON Lines file, also if it turns out to be ordinary JSON."""
        start = file.read(READ_SIZE)
        if ONE_VALUE.match(start.lstrip()):
            yield from self._read_json(file, start)
        else:
            yield from self._parse_json_lines(chain(StringIO(start + file.readline()), file))

    def _read_json(self, file: TextIO, start: str = "") -> Iterator[Row]:
        start = start or file.read(READ_SIZE)
        if start.lstrip().startswith("["):
            values = self._stream_json_array(start.replace("[", "", 1), file)
        else:
            start += file.readline()
            first_line, _, rest = start.lstrip().partition("\n")
            if rest.strip() and _parse_json_or_none(first_line) is not None:
                yield from self._parse_json_lines(chain(StringIO(start), file))
                return
            start += file.read()
            content = _parse_json_or_none(start)
            if content is None:
                yield from self._parse_json_lines(start.split("\n"))
                return
            values = iter(_rows_in_json(content))
        for value in values:
            if self.keep():
                yield from self._json_value_as_row(value)

    def _stream_json_array(self, text: str, file: TextIO) -> Iterator[Any]:
        """Stream the items of a JSON array that begins in `text` and continues in `file`."""
        decoder = json.JSONDecoder()
        between = re.compile(r"[\s,]*")
        place = 0
        line = 1  # in which `text` begins
        while True:
            place = between.match(text, place).end()  # type: ignore[union-attr]
            if text.startswith("]", place):
                return
            try:
                value, place = decoder.raw_decode(text, place)
            except ValueError as error:
                more = file.read(max(READ_SIZE, len(text) - place))
                if not more:
                    line += text.count("\n", 0, getattr(error, "pos", place))
                    self.skipped.add("the rest of JSON lists after a syntax error", line)
                    return
                line += text.count("\n", 0, place)
                text = text[place:] + more
                place = 0
            else:
                yield value

    def _json_value_as_row(self, value: Any) -> Iterator[Row]:
        if isinstance(value, dict):
            yield value
        elif isinstance(value, str):
            yield {"text": value}
        else:
            self.skipped.add("values that are neither JSON objects nor text", self.line)

    # other text

    def _read_csv(self, file: TextIO, delimiter: str) -> Iterator[Row]:
        table = Table(file, self.columns, self.doubts, delimiter)
        if table.titles:
            self.skipped.counts["lines above the names of the columns"] += len(table.titles)
        for line, cells, is_too_long in table:
            self.line = line
            if is_too_long:
                self.skipped.add(f"{TOO_LONG}, whose text may need quotes", line)
            elif self.keep():
                for name, cell in cells.items():
                    if (cell[:1] == " " or cell[-1:] == " ") and name in self.columns:
                        self.doubts.add(f"spaces around cells of {name!r}, which were kept", line)
                yield self.from_cells(cells)

    def _read_text(self, file: TextIO) -> Iterator[Row]:
        text = file.read(READ_SIZE)
        size = READ_SIZE // 16
        while more := file.read(size):
            text += more
            while len(text) > size:
                end = text.rfind("\n", size // 2, size) + 1 or size
                if self.keep():
                    yield {"text": text[:end], CONTINUES: True}
                text = text[end:]
        if self.keep():
            yield {"text": text}


def _parse_json_or_none(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None


def _rows_in_json(content: Any) -> list[Any]:
    """Return the rows in a JSON object: its only list of objects, or else the object itself."""
    if not isinstance(content, dict) or {"messages", "conversations"} & content.keys():
        return [content]
    lists = [each for each in content.values() if isinstance(each, list)]
    is_table = len(lists) == 1 and all(isinstance(each, dict) for each in lists[0])
    return lists[0] if is_table else [content]


@lru_cache(maxsize=1)
def _load_from_hub(name: str) -> Any:
    """Return the splits of the data set OWNER/NAME or OWNER/NAME:SUBSET."""
    datasets = import_extra("datasets", name)
    remedy = f"there is no such folder in {Path.cwd()} either. Check task.data"
    with TaskError.about(f"the data set {name} on Hugging Face", remedy=remedy):
        return datasets.load_dataset(*name.split(":"))
