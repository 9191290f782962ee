"""The commands that use a stored policy: `evaluate`, `verify` and `export`."""

import argparse
import os
from dataclasses import replace
from functools import partial
from pathlib import Path

from galampi import exit_codes
from galampi.cli.options import Parser, checkpoint, find_runs, positive, rank, whole
from galampi.errors import UserError
from galampi.job import import_recorded_modules, parse_job, setting_to_toml
from galampi.job.atari_protocol import for_evaluation
from galampi.policies.stored_policy import StoredPolicy, find_policy, has_verdict
from galampi.runtime.format_numbers import format_return
from galampi.runtime.mpi_start import heavy_imports

_print = partial(print, flush=True)


def add_evaluate(parser: Parser) -> None:
    """Play episodes with the policy of a run: galampi evaluate runs/pong --episodes 10."""
    add = parser.add_argument
    add("run_path", type=Path, metavar="RUN", help="folder of the run")
    episodes_help = "number of episodes, of each task; played with stochastic and with deterministic actions [10]"
    add("--episodes", type=positive, default=10, metavar="N", help=episodes_help)
    add_action = parser.add_mutually_exclusive_group().add_argument
    add_action("--sample", action="store_true", help="only take stochastic actions, as in training [both kinds]")
    add_action("--greedy", action="store_true", help="only take deterministic actions, the most probable ones")
    against_help = (
        "also play a baseline on the same seeds: zero, random, another run, or your controller as module:Name or "
        "'module:Name { gain = 2 }'; may be repeated; none for no baseline [evaluation.against of the job]"
    )
    add("--against", action="append", metavar="BASELINE", help=against_help)
    _add_policy(parser)
    kwargs_help = "arguments of the environment, or Atari settings, that differ from training, such as '{ level = 9 }'"
    add("--kwargs", metavar="TABLE", help=kwargs_help)
    add("--seed", type=whole, metavar="S", help="random seed of environments and actions [seed of the job]")
    stuck_help = "end an episode after this many env steps without a reward or a lost life [3000 for Atari, else never]"
    add("--stuck-after", type=positive, metavar="STEPS", help=stuck_help)
    limit_help = "end an episode after this many env steps [100000 if the environment has no time limit]"
    add("--max-episode-steps", type=positive, metavar="STEPS", help=limit_help)
    video_help = "record the first episode, with the kind of actions that does better; needs the extra 'video'"
    add("--video", type=Path, metavar="FILE.mp4", help=video_help)
    out_help = "results file [RUN/evaluation.h5; the name gets a suffix for a non-default policy or settings]"
    add("--out", type=Path, metavar="FILE.h5", help=out_help)
    parser.set_defaults(run=_evaluate)


def _evaluate(arguments: argparse.Namespace) -> int:
    stored = _find_policy(arguments.run_path, arguments)
    labels = {}
    if arguments.kwargs is not None:
        from galampi.policies.trained_spaces import recover_parts

        kwargs = parse_job("", "", {"environment.kwargs": arguments.kwargs}, "--kwargs").environment.kwargs
        parts = recover_parts(stored.job, stored.parts)
        stored = replace(stored, job=for_evaluation(stored.job, kwargs, "--kwargs"), parts=parts)
        labels["kwargs"] = setting_to_toml("environment.kwargs", kwargs)
    with heavy_imports():
        from galampi.policies.evaluation import evaluate
        from galampi.policies.evaluation_summary import summary
    from galampi.analysis.polling import terminated_as_interrupted
    from galampi.results import open_run
    from galampi.results.evaluation import EVALUATION_FILE_NAME, Actions, EvaluatedEpisode

    task_names = stored.played_environment.task_names

    def report(name: str, episode: EvaluatedEpisode) -> None:
        score = f"return {format_return(episode.episodic_return):>10}  length {episode.length:7,} env steps"
        score += f"  {task_names[episode.task]:{max(map(len, task_names))}}" if task_names else ""
        _print(f"{name:6}  episode {episode.episode:4}  {score}  {episode.end}{episode.error and ': '}{episode.error}")

    # RUN may also be given as its job.h5.
    run = open_run(arguments.run_path)
    # evaluation.h5 is kept for the policy of the run: the verdict's, or the newest mean, or rank 0 if there is no mean.
    environment, named = stored.job.environment, arguments.checkpoint
    is_the_runs = run.num_ranks == 1 or (stored.source == "rank 0" and not stored.job.gossip.traits.one_policy)
    is_the_runs = is_the_runs and not (environment.tasks and run.num_ranks > 1)
    is_the_runs = is_the_runs and not (environment.controller and has_verdict(run.path))
    words = ["rank", str(arguments.rank)] if arguments.rank is not None and not is_the_runs else []
    if named is not None:
        words += [named] if isinstance(named, str) else ["update", str(named)]
    labels["choice"] = "-".join(words)
    file = run.path / EVALUATION_FILE_NAME
    file = file.with_stem("-".join([file.stem, *words, *["kwargs"] * ("kwargs" in labels)]))
    ways: list[Actions] = ["sample"] if arguments.sample else ["greedy"] if arguments.greedy else ["sample", "greedy"]
    settings = {name: getattr(arguments, name) for name in ("seed", "stuck_after", "max_episode_steps")}
    settings |= {"num_episodes": arguments.episodes, "ways": ways, "labels": labels}
    against = list(arguments.against or stored.job.evaluation.against)
    if environment.controller and "none" not in against:
        table = setting_to_toml("environment.controller_kwargs", environment.controller_kwargs)
        against.insert(0, f"{environment.controller} {table}".removesuffix(" {}"))
    settings["against"] = [name for name in against if name != "none"]
    settings["if_other"], path = "refuse" if arguments.out else "rename", arguments.out or file
    with terminated_as_interrupted():
        played = evaluate(stored, path, video=arguments.video, report=report, report_progress=_print, **settings)
    print(f"{summary(stored, played)}\nwritten: {played.path}")
    if arguments.video:
        print(f"video: {arguments.video}, {played.better} episode 1")
    return exit_codes.OK


def add_verify(parser: Parser) -> None:
    """Replay evaluated episodes and check their returns: galampi verify runs/pong/evaluation.h5."""
    parser.epilog = "exit codes: 0 all returns are right; 1 a return is wrong; 2 a file cannot be replayed"
    paths_help = "file that evaluate wrote, or the folder of its run"
    parser.add_argument("paths", nargs="+", type=Path, metavar="FILE.h5", help=paths_help)
    _add_modules_folder(parser)
    parser.set_defaults(run=_verify)


def _verify(arguments: argparse.Namespace) -> int:
    from galampi.results.evaluation import EVALUATION_FILE_NAME

    with heavy_imports():
        from galampi.policies.verify import verify

    code, num_failures = exit_codes.OK, 0
    paths: list[Path] = arguments.paths
    for path in paths:
        file = path / EVALUATION_FILE_NAME if os.path.isdir(path) else path
        try:
            replayed = verify(file, _print, arguments.modules_folder)
        except UserError as error:
            if len(paths) == 1:
                raise
            _print(error)
            num_failures += 1
            continue
        for way in replayed:
            num_right = way.num_episodes - len(way.mismatches)
            print(
                f"{file}: {way.actions}: {num_right} of {way.num_episodes} episodes match the file; "
                f"mean return {format_return(way.mean_return)}"
            )
            print(*(f"  {line}\n" for line in way.mismatches), sep="", end="", flush=True)
        if any(way.mismatches for way in replayed):
            code = exit_codes.FAILED
    # A wrong return (code 1) matters more than a file that cannot be replayed (code 2).
    if num_failures and code == exit_codes.OK:
        raise UserError(f"{num_failures} of {len(paths)} files were not replayed")
    return code


def add_export(parser: Parser) -> None:
    """Write results and policies in formats of other programs: galampi export runs/pong --policy pong.safetensors."""
    add = parser.add_argument
    add("folders", type=Path, nargs="+", metavar="RUN|SWEEP", help="folder of a run or of a sweep")
    add("--tensorboard", type=Path, metavar="DIR", help="folder for event files of TensorBoard")
    add("--rliable", type=Path, metavar="FILE.json", help="write scores for rliable: {algorithm: [runs x games]}")
    score_help = (
        "score for --rliable: mean return of the recent episodes of training, or of the episodes in evaluation.h5 "
        "with stochastic or with deterministic actions [training]"
    )
    add("--score", choices=["training", "evaluation", "evaluation-greedy"], help=score_help)
    add("--policy", type=Path, metavar="FILE.safetensors", help="write the parameters of the policy, for torch")
    add("--onnx", type=Path, metavar="FILE.onnx", help="write the policy as an ONNX graph for scaled observations")
    add("--onnx-raw", type=Path, metavar="FILE.onnx", help="write an ONNX graph for the environment's own observations")
    add("--task", metavar="NAME", help="write the policy of this task, if each task has its own [the common policy]")
    _add_policy(parser)
    parser.set_defaults(run=_export)


def _export(arguments: argparse.Namespace) -> int:
    needs_policy = arguments.policy or arguments.onnx or arguments.onnx_raw
    if not any((arguments.tensorboard, arguments.rliable, needs_policy)):
        raise UserError("export needs one of --tensorboard, --rliable, --policy, --onnx, --onnx-raw")
    if not needs_policy:
        for option in ("rank", "task", "checkpoint", "modules_folder"):
            if getattr(arguments, option) is not None:
                raise UserError(f"--{option.replace('_', '-')} needs --policy or --onnx")
    if arguments.score is not None and not arguments.rliable:
        raise UserError("--score needs --rliable")
    arguments.score = arguments.score or "training"
    paths, _ = find_runs(arguments.folders, " and are left out")
    if needs_policy and len(paths) > 1:
        raise UserError(f"--policy and --onnx take one RUN, not {len(paths)}")

    from galampi.analysis.tensorboard_and_rliable import write_rliable, write_tensorboard
    from galampi.results import open_run

    runs = [open_run(path) for path in paths]
    if arguments.tensorboard:
        num_events = sum(write_tensorboard(run, arguments.tensorboard) for run in runs)
        print(f"{arguments.tensorboard}: {num_events:,} events; tensorboard --logdir {arguments.tensorboard}")
    if arguments.rliable:
        games, notes = write_rliable(runs, arguments.rliable, arguments.score)
        for line in notes:
            print(line)
        print(f"{arguments.rliable}: raw scores of {arguments.score}; environments in order: {', '.join(games)}")
    if needs_policy:
        from galampi.policies.export import export_onnx, export_policy

        found = _find_policy(paths[0], arguments)
        stored, of_task = found.for_task(arguments.task), f", for the task {arguments.task}" * bool(arguments.task)
        if arguments.task and found.job.environment.observe_task and not found.of_tasks:
            raise UserError("export: --task does nothing: the policy observes its task, so the task is an input")
        import_recorded_modules(stored.job, stored.modules, print)
        raw = arguments.onnx_raw, partial(export_onnx, is_raw=True)
        for path, export in ((arguments.policy, export_policy), (arguments.onnx, export_onnx), raw):
            if path:
                export(found, path, arguments.task)
                age = f"{',' * stored.is_controller} {stored.describe_age()}"
                print(f"{path}: policy of the {stored.source}{age}{of_task}")
    return exit_codes.OK


def _add_policy(parser: Parser) -> None:
    add = parser.add_argument
    rank_help = "use the policy of rank R, or the weighted mean of all ranks [mean]"
    add("--rank", type=rank, metavar="R|mean", help=rank_help)
    update_help = (
        "use the policy after update K (see checkpoint.keep_every_updates), or the best or the newest policy "
        "[best if the run has a verdict on its controller, else newest]"
    )
    add("--checkpoint", type=checkpoint, metavar="K|best|newest", help=update_help)
    _add_modules_folder(parser)


def _add_modules_folder(parser: Parser) -> None:
    folder_help = "folder of the modules that the job names [as in training]"
    parser.add_argument("--modules-folder", type=Path, metavar="DIR", help=folder_help)


def _find_policy(run: Path, arguments: argparse.Namespace) -> StoredPolicy:
    stored = find_policy(run, rank=arguments.rank, update=arguments.checkpoint)
    if arguments.checkpoint is None and stored.verdict_note:
        _print(stored.verdict_note)
    if arguments.modules_folder is None:
        return stored
    return replace(stored, job=stored.job.with_modules_folder(arguments.modules_folder.resolve()))
