"""`evaluate` with other settings."""

import pytest

from galampi import cli
from galampi.errors import UserError
from galampi.results.evaluation import load_evaluation


def evaluate(run, *words):
    assert cli.run(["evaluate", str(run), "--episodes", "2", *map(str, words)]) == 0
    return sorted(path.name for path in run.glob("evaluation*"))


def test_other_kwargs_are_played_and_verified(store) -> None:
    run = store("support.judged_envs:Paid", settings={"environment.kwargs": {"pay": 2.0, "noise": 1.0}})
    evaluate(run, "--kwargs", "{ noise = 0 }")
    for _ in range(2):
        names = evaluate(run, "--kwargs", "{ noise = 0, pay = 5 }")
    assert names == ["evaluation-kwargs-2.h5", "evaluation-kwargs.h5"]
    assert [load_evaluation(run / name).episodes["sample"]["return"].tolist() for name in names] == [[5, 5], [2, 2]]
    assert cli.run(["verify", str(run / names[0])]) == 0
    with pytest.raises(UserError, match=r"^--kwargs: .* must be a table"):
        evaluate(run, "--kwargs", "noise=0")


@pytest.mark.more
@pytest.mark.parametrize(
    "words", [["--episodes", 3], ["--seed", 9], ["--greedy"], ["--max-episode-steps", 5], ["--stuck-after", 5]]
)
def test_only_an_evaluation_with_the_same_settings_is_replaced(store, words) -> None:
    run = store("CartPole-v1")
    assert evaluate(run) == evaluate(run) == ["evaluation.h5"]
    before = (run / "evaluation.h5").read_bytes()
    assert evaluate(run, *words) == evaluate(run, *words) == ["evaluation-2.h5", "evaluation.h5"]
    with pytest.raises(UserError, match="holds an evaluation with other settings"):
        evaluate(run, *words, "--out", run / "evaluation.h5")
    assert (run / "evaluation.h5").read_bytes() == before
