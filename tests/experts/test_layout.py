"""What the files of an image collection mean."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import TaskError
from decent.experts.data.layout import annotate_images

NAMES = st.text("abcxyz", min_size=1, max_size=4).map(lambda name: f"class-{name}")


def labels(*paths: str, shards: bool = False) -> dict[str, tuple[str, bool]]:
    found = annotate_images(paths, {}, shards)
    return {each.path: (each.label, each.test) for each in found.images}


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        (["cat/1.jpg", "dog/old/2.png"], [("cat", False), ("dog", False)]),
        (["cat/1.jpg", "2.png"], [("", False), ("", False)]),
        (["photos/cat/1.jpg", "photos/dog/1.jpg"], [("cat", False), ("dog", False)]),
        (["photos/1.jpg", "photos/2.jpg"], [("", False), ("", False)]),
        (["train/cat/1.jpg", "val/cat/1.jpg"], [("", False), ("", True)]),
        (["Train/1.jpg", "Test/1.jpg"], [("", True), ("", False)]),
        (["d/train/cat/1.jpg", "d/test/dog/1.jpg"], [("dog", True), ("cat", False)]),
        (["cat/train/1.jpg", "cat/test/1.jpg", "dog/train/1.jpg"], None),
        (["test/1.jpg", "cat/1.jpg"], [("cat", False), ("test", False)]),
        (["test/1.jpg", "validation/1.jpg"], [("test", False), ("validation", False)]),
        (["DCIM/100CANON/1.JPG", "DCIM/101CANON/1.JPG"], [("", False), ("", False)]),
        (["100APPLE/1.HEIC", "101APPLE/1.HEIC"], [("", False), ("", False)]),
        (["10000001/1.jpg", "10000002/1.jpg"], [("10000001", False), ("10000002", False)]),
    ],
)
def test_folders(paths: list[str], expected: list[tuple[str, bool]] | None) -> None:
    if expected is None:  # folders of parts inside the classes
        expected = [("cat", True), ("cat", False), ("dog", False)]
    assert list(labels(*paths).values()) == expected


@given(
    st.lists(NAMES, min_size=2, max_size=4, unique=True),
    st.sampled_from(["", "photos/", "data/photos/", "DCIM/"]),
    st.booleans(),
    st.sampled_from(["", "/old", "/2024/may"]),
)
def test_classes_are_found_wherever_they_are(
    names: list[str], before: str, split: bool, after: str
) -> None:
    parts = {"train/": False, "test/": True} if split else {"": False}
    expected = {
        f"{before}{part}{name}{after}/{k}.jpg": (name, test)
        for part, test in parts.items()
        for name in names
        for k in range(2)
    }
    assert labels(*expected) == expected


def test_files_of_systems_and_masks_are_no_images() -> None:
    paths = [
        "cat/1.jpg", "__MACOSX/cat/._1.jpg", ".trash/2.jpg", "@eaDir/1.jpg", "cat/Thumbs.db",
        "cat/1.seg.png", "cat/1_mask.png", "cat/2_mask.png",
    ]  # fmt: skip
    assert [*labels(*paths)] == ["cat/1.jpg", "cat/2_mask.png"]
    assert [*labels("images/1.jpg", "masks/1.png", "images/2.jpg")] == [
        "images/1.jpg", "images/2.jpg",
    ]  # fmt: skip


def test_ignored_files_are_counted_by_kind() -> None:
    found = annotate_images(["1.jpg", "a.json", "b.json", "old.tar"], {})
    assert ["2 .json" in remark and "1 .tar" in remark for remark in found.remarks] == [True]


def test_files_without_any_suffix_may_be_images() -> None:
    assert [*labels("cat/0af3", "dog/77e1", "README.md")] == ["cat/0af3", "dog/77e1"]


def test_shards_tell_the_part() -> None:
    found = labels("train-000.tar/a.jpg", "train-001.tar/a.jpg", "val-000.tar/a.jpg", shards=True)
    assert [test for _, test in found.values()] == [False, False, True]


@pytest.mark.parametrize(
    ("name", "content", "caption"),
    [
        ("a/1.txt", "a shoe", "a shoe"),
        ("a/1.TXT", "a shoe\r\n", "a shoe"),
        ("a/1.caption", "a shoe", "a shoe"),
        ("a/metadata.jsonl", '{"file_name": "1.jpg", "text": "a\u2028shoe"}\n  \n', "a\u2028shoe"),
        ("metadata.jsonl", '{"file_name": "./a/1.jpg", "caption": ["a shoe", "b"]}', "a shoe\nb"),
        ("metadata.csv", "file_name,text\na/1.jpg,a shoe", "a shoe"),
        ("metadata.csv", 'file_name;text\r\na\\1.jpg;"a; shoe"', "a; shoe"),
        ("metadata.csv", 'text,file_name\n"a\nshoe",a/1.jpg', "a\nshoe"),
        ("metadata.csv", 'sep=;\nFile Name; Text\na/1.jpg; "a; shoe"', "a; shoe"),
        ("metadata.csv", "Our shoes\n\nfile_name, text\na/1.jpg, a\xa0shoe\n,\n", "a shoe"),
        ("metadata.jsonl", '[{"file_name": "a/1.jpg", "text": "a shoe"}]', "a shoe"),
        ("a/metadata.jsonl", '{"file_name": "1.jpg", "objects": {}}', ""),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_captions(name: str, content: str, caption: str, encoding: str) -> None:
    found = annotate_images(["a/1.jpg", name], {name: content.encode(encoding)})
    assert [each.text for each in found.images] == [caption]
    assert found.remarks == ([] if caption else ["ignored these columns of the metadata: objects"])


def test_labels_in_files_come_before_folders() -> None:
    texts = {"a/1.cls": b"3", "metadata.jsonl": b'{"file_name": "b/2.jpg", "label": 10}'}
    found = annotate_images(["a/1.jpg", "b/2.jpg", *texts], texts)
    assert [each.label for each in found.images] == ["3", "10"]


def test_metadata_must_be_readable_and_images_there() -> None:
    with pytest.raises(TaskError, match=r"metadata\.jsonl"):
        annotate_images(["1.jpg", "metadata.jsonl"], {"metadata.jsonl": b'{"text": "a shoe"}'})
    gone = {"metadata.jsonl": b'{"file_name": "gone.jpg", "text": "a shoe"}'}
    assert "gone.jpg" in " ".join(annotate_images(["1.jpg", *gone], gone).remarks)


@pytest.mark.parametrize(
    "mask",
    [
        "images/1-masklabel.png",
        "images/mask_1.png",
        "images/1 mask.png",
        "labels/1.png",
        "masks/1_mask.png",
    ],
)
def test_masks_have_many_names(mask: str) -> None:
    assert [*labels("images/1.jpg", mask)] == ["images/1.jpg"]


@pytest.mark.parametrize(
    "column", ["text", "Description", "alt text", "BLIP_caption", "caption_en"]
)
@pytest.mark.parametrize("file", ["file_name", "Image"])
def test_captions_have_many_columns_and_others_are_named(column: str, file: str) -> None:
    tables = {
        "metadata.csv": f"{file},{column},owner\n1.jpg,a shoe,me",
        "metadata.jsonl": f'{{"{file}": "1.jpg", "{column}": "a shoe", "owner": "me"}}',
    }
    for name, content in tables.items():
        found = annotate_images(["1.jpg", name], {name: content.encode()})
        assert found.images[0].text == "a shoe"
        assert found.remarks == ["ignored these columns of the metadata: owner"]
