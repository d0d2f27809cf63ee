"""tests/lowest.py runs rarely, so its lists are checked here."""

import lowest


def test_every_extra_has_tests() -> None:
    tested = lowest.TESTS_IN_BASE | lowest.TESTS_IN_LATER
    assert {extra for extra, tests in tested.items() if tests} == {*lowest.EXTRAS}


def test_the_listed_tests_exist() -> None:
    of_extras = (lowest.TESTS_IN_BASE | lowest.TESTS_IN_LATER).values()
    for tests in (lowest.TESTS_OF_DEPENDENCIES, *of_extras):
        for test in tests:
            file, _, name = test.partition("::")
            path = lowest.ROOT / "tests" / file
            assert path.exists(), test
            if name:
                assert f"def {name.partition('[')[0]}(" in path.read_text("utf-8"), test


def test_an_environment_has_one_version_of_each_package() -> None:
    for extras in (lowest.TESTS_IN_BASE, lowest.TESTS_IN_LATER):
        names = [each.partition("==")[0] for each in lowest.lowest_versions(extras)]
        assert len(names) == len({*names})
