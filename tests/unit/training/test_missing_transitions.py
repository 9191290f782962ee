"""A resume needs the transitions that its checkpoints count."""

import shutil

import pytest
from support.replay_envs import aim_job

import galampi
from galampi.errors import UserError
from galampi.results.transitions import find_files


def train(out, num_env_steps, source, **arguments):
    job = aim_job(total_env_steps=num_env_steps, learner__transitions_from=str(source))
    return galampi.train(galampi.load_job(None, job), out, quiet=True, **arguments)[0]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """Return a run with two files of another run and two of its own, each of four env steps."""
    folder = tmp_path_factory.mktemp("stored")
    for name, source in (("source", ""), ("run", folder / "source")):
        train(folder / name, 4, source)
        train(folder / name, 8, source, resume="yes")
    return folder / "run"


@pytest.mark.more
@pytest.mark.parametrize("is_emptied", [False, True])
@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("*", "holds 0 of the 8 env steps that the checkpoints count"),
        ("start-0000-*", "holds 4 of the 8 env steps that the checkpoints count"),
        ("start-0001-*", "holds 4 of the 8 env steps that the checkpoints count"),
        ("from-*", "lacks transitions that were copied from learner.transitions_from"),
        ("from-0001-*", "lacks transitions that were copied from learner.transitions_from"),
    ],
)
def test_resume_without_some_transitions_is_refused(stored, tmp_path, pattern, message, is_emptied):
    out = shutil.copytree(stored, tmp_path / "run")
    for path in (out / "transitions").glob(pattern):
        path.write_bytes(b"") if is_emptied else path.unlink()
    with pytest.raises(UserError, match=message):
        train(out, 12, stored.parent / "source", resume="yes")
    for path in find_files(stored):
        shutil.copy(path, out / "transitions")
    train(out, 12, stored.parent / "source", resume="yes")
    assert galampi.open_run(out).ranks[0].updates["buffer_transitions"][-1] == 8 + 12


@pytest.mark.more
@pytest.mark.parametrize(
    ("pattern", "message"), [("start-0001-*", "holds 4 of the 8"), ("from-*", "lacks transitions")]
)
def test_source_without_some_transitions_is_refused(stored, tmp_path, pattern, message):
    source = shutil.copytree(stored, tmp_path / "source")
    train(tmp_path / "whole", 2, source)
    for path in (source / "transitions").glob(pattern):
        path.unlink()
    with pytest.raises(UserError, match=f"learner.transitions_from: .*{message}"):
        train(tmp_path / "run", 2, source)
