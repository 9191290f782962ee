"""A copy of a case works as the case does."""

import pytest

from galampi.runtime.copy_template import copy_template


def test_links_lead_to_the_files_of_the_copy(tmp_path):
    case, copy, valve = tmp_path / "case", tmp_path / "copy", tmp_path / "case/input/valve"
    valve.parent.mkdir(parents=True)
    for path in (valve, tmp_path / "outside"):
        path.write_text("old")
    links = {"relative": "input/valve", "absolute": valve, "around": "../case/input/valve", "chain": "relative"}
    links |= {"later": "result", "first": "../outside", "second": tmp_path / "outside"}
    for name, target in (links | {"folder": "input", "loop": ".", "log": "/dev/null"}).items():
        (case / name).symlink_to(target)
    (case / "hard").hardlink_to(valve)
    copy_template(case, copy)
    for name in ("input/valve", "result", "first"):
        (copy / name).write_text("new")
    assert {(copy / name).read_text() for name in (*links, "hard", "loop/folder/valve")} == {"new"}
    assert valve.read_text() == (tmp_path / "outside").read_text() == "old" and (copy / "log").is_char_device()


def test_link_to_the_place_of_the_copy_is_refused(tmp_path):
    (tmp_path / "case").mkdir()
    (tmp_path / "case/up").symlink_to("..")
    with pytest.raises(OSError, match="holds the copy"):
        copy_template(tmp_path / "case", tmp_path / "copy")
