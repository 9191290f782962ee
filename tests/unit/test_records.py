"""Records of tested MPI libraries, and their table in the documentation."""

import json

from support.library_records import BEGIN, END, LIBRARIES, PAGE, RECORDS, TRIED, table


def test_documentation_has_the_table_of_the_records() -> None:
    between = PAGE.read_text(encoding="utf-8").split(BEGIN)[1].split(END)[0]
    assert between == table()


def test_every_record_belongs_to_a_known_library() -> None:
    paths = sorted(RECORDS.iterdir())
    assert {path.stem for path in paths} <= set(LIBRARIES)
    for path in paths:
        for results in json.loads(path.read_text())["launchers"].values():
            assert results.pop("date")
            assert results.keys() <= set(TRIED)
            assert set(results.values()) <= {"passed", "failed"}
