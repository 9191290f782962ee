"""Find and import the user's Python modules that a job names.

`named_modules` and `find_modules` run no code of the user.
"""

import hashlib
import importlib
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from typing import Any

from galampi.errors import USER_CODE_ERRORS, UserError, explain_os_errors
from galampi.job.settings import Job
from galampi.runtime.copy_template import copy_template
from galampi.runtime.data_files import hash_files, note_reads, watch_reads

_IMPORTED: dict[str, str] = {}
"""Hash of each module that this process has imported from the folder of its last job."""
_READ_BY_IMPORT: dict[str, set[str]] = {}
"""Data files that the import of each module has read. A later job of this process does not import it again."""


def algorithm_modules(job: Job) -> dict[str, str]:
    """Return the settings by which a job changes the algorithm, each with its `module:Name`."""
    of_network = {"network.distribution": job.network.distribution} if job.network.distribution else {}
    of_gossip = {f"gossip.{key}": name for key in ("method", "topology") if ":" in (name := getattr(job.gossip, key))}
    return of_network | of_gossip | {f"learner.{name}": reference for name, reference in job.learner.modules.items()}


def named_modules(job: Job) -> Iterator[tuple[str, str]]:
    """Yield the settings that name a module, each with the name of the module."""
    for key in ("environment.id", "environment.controller", "network.kind", *algorithm_modules(job)):
        module, colon, _ = attrgetter(key)(job).rpartition(":")
        if colon:
            yield key, module
    for entry in job.environment.wrappers_and_kwargs:
        yield "environment.wrappers", entry.wrapper.partition(":")[0]
    for key, tasks in (("environment.tasks", job.environment.tasks), ("evaluation.tasks", job.evaluation.tasks)):
        yield from ((key, task.id.rpartition(":")[0]) for task in tasks if ":" in task.id)


def find_modules(job: Job) -> dict[str, str]:
    """Return the path of each module that a job names, without importing it."""
    found = {}
    for key, module in named_modules(job):
        first, *rest = module.split(".")
        # Editable installs may have finders of their own.
        others = (finder.find_spec(first, None) for finder in sys.meta_path if hasattr(finder, "find_spec"))
        own = PathFinder.find_spec(first, [job.modules_folder]) if job.modules_folder else None
        spec = own or next(filter(None, others), None)
        if spec is None and first not in sys.modules:
            where = f"neither in {job.modules_folder} nor installed" if job.modules_folder else "not installed"
            raise UserError(f"{key} names the module {module!r}, which is {where}")
        origin = spec.origin if spec and spec.origin else "an unknown place"
        found[module] = str(Path(origin).parent.joinpath(*rest)) if rest else origin
    return found


def import_modules(job: Job) -> None:
    """Import the modules that a job names, first from its `modules_folder`.

    Modules of jobs in other folders are imported again, since they may have the same names; so are modules that have
    been edited, for example during a notebook session.
    """
    folder = job.modules_folder
    if folder:
        if sys.path[0] != folder or any(_hash_source(name) != before for name, before in _IMPORTED.items()):
            for name in _IMPORTED:
                sys.modules.pop(name, None)
            _IMPORTED.clear()
        sys.path[:] = [folder, *(each for each in sys.path if each != folder)]
        importlib.invalidate_caches()
    found, before = find_modules(job), set(sys.modules)
    try:
        for key, module in named_modules(job):
            subject = f"{key}: module {module!r} ({found[module]})"
            _import_beside_template(module, subject, Path(os.path.expandvars(job.environment.template_folder)))
            path = _path_of(module)
            # The folder may hold a link to the module, or be reached through a link.
            is_own = _is_below(folder, path) or _is_below(folder, path.resolve())
            if folder and _is_below(folder, Path(found[module])) and not is_own:
                raise UserError(
                    f"{subject} is hidden by a module of the same name from {path}; rename it, or install it "
                    "(pip install -e)"
                )
    finally:
        if folder:
            new = (name for name in sys.modules.keys() - before if _is_below(folder, _path_of(name)))
            _IMPORTED.update({name: _hash_source(name) for name in new})


def import_entry_points(job: Job) -> None:
    """Import the user's modules behind the registered ids of a job, so that their code is hashed.

    Otherwise only the simulators import them, which may be in other processes.
    """
    for module in _entry_point_modules(job):
        # A simulator reports the error, if the import fails there too.
        with suppress(UserError, ValueError):
            spec = find_spec(module.partition(".")[0])
            if spec and not _is_installed(Path(spec.origin or next(iter(spec.submodule_search_locations or ()), ""))):
                _import_beside_template(module, module, Path(os.path.expandvars(job.environment.template_folder)))


def _entry_point_modules(job: Job) -> list[str]:
    """Return the modules that `gym.register` names for the ids of a job."""
    registry = getattr(sys.modules.get("gymnasium"), "registry", {})
    specs = filter(None, (registry.get(task.id.rpartition(":")[2]) for task in job.environment.each_task))
    references = (spec.entry_point or spec.vector_entry_point for spec in specs)
    return [reference.partition(":")[0] for reference in references if isinstance(reference, str)]


def _import_beside_template(module: str, subject: str, template: Path) -> None:
    """Import a module; if that fails, again in a copy of the template, where simulators import it too."""
    try:
        import_module(module, subject)
    except UserError:
        if not (template.parts and template.is_dir()):
            raise
        with explain_os_errors(template, "cannot be copied"), tempfile.TemporaryDirectory(prefix="galampi-") as folder:
            copy_template(template, Path(folder))
            with chdir(folder):
                import_module(module, subject)


def _path_of(name: str) -> Path:
    """Return the file of an imported module; the folder of a package without __init__.py."""
    module = sys.modules.get(name)
    return Path(getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), ""))


def _hash_source(name: str, folder: str = "") -> str:
    """Return the SHA-256 of a module in a folder, or else of the imported or installed one; '' if it has no file."""
    first, *rest = name.split(".")
    spec = PathFinder.find_spec(first, [folder]) if folder else None
    if spec is None and first not in sys.modules:
        spec = find_spec(first)
    for part in rest:
        spec = spec and PathFinder.find_spec(part, spec.submodule_search_locations or [])
    path = Path(spec.origin) if spec and spec.origin else _path_of(name)
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else ""


def _is_below(folder: str, path: Path) -> bool:
    """Whether a module is in a folder, but not in an environment that is installed there."""
    return Path(folder) in path.parents and "site-packages" not in path.parts


def _is_installed(path: Path) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts)


def _root_of(name: str) -> Path | None:
    """Return the folder on `sys.path` that holds an imported module; None if it is installed or has no file."""
    path = _path_of(name)
    if not path.suffix or _is_installed(path) or name.partition(".")[0] in sys.stdlib_module_names:
        return None
    depth = name.count(".") + (path.stem == "__init__")
    return path.parents[depth] if depth < len(path.parents) else None


def import_recorded_modules(
    job: Job, recorded: Sequence[str], report: Callable[[str], None], *, to_train: bool = False
) -> None:
    """Import the modules that the job of a run names, and report their paths and changes since the run began.

    `recorded` has name, path and hash of each module when the run began, as `hash_imported_modules` gave them. Unless
    `to_train`, the modules of the learner are left out.
    """
    job = job if to_train else job.for_playing
    for module, path in find_modules(job).items():
        report(f"imports the module {module} from {path}: the job of the run names it")
    import_modules(job)
    now = hash_imported_modules(job)
    for name, *_, digest in map(str.split, recorded):
        if name in now and not now[name].endswith(digest):
            report(f"module {name} has changed since the run began: {now[name].rpartition(' ')[0]}")


def import_module(name: str, subject: str) -> None:
    """Import a module of the user; `subject` begins the error."""
    try:
        is_new = name not in sys.modules
        with watch_reads() as data_files:
            importlib.import_module(name)
        if is_new:
            _READ_BY_IMPORT[name] = data_files
        note_reads(_READ_BY_IMPORT.get(name, ()))
    except USER_CODE_ERRORS as error:
        is_missing = isinstance(error, ModuleNotFoundError) and error.name == name
        reason = "" if is_missing else f": {describe_error(error)}"
        raise UserError(f"{subject} cannot be imported{reason}") from error


def import_object(reference: str, subject: str) -> Any:
    """Import the class or function `module:Name` of the user; `subject` begins the error.

    Raises:
        UserError: There is no such module, or no such class or function in it.
    """
    module, _, name = reference.partition(":")
    import_module(module, f"{subject}; module {module!r}")
    found = getattr(sys.modules[module], name, None)
    if not callable(found):
        raise UserError(f"{subject}; module {module!r} has no such class or function")
    return found


def hash_imported_modules(job: Job) -> dict[str, str]:
    """Return path and SHA-256 of the modules that a job names, and of all modules imported from its folder.

    So it does for the rest of the environment's packages and the modules beside them, if these are editable installs or
    lie in the current folder or on PYTHONPATH.
    """
    folder, names, sources = job.modules_folder, {module for _, module in named_modules(job)}, {}
    packages = {module.partition(".")[0] for module in _environment_modules(job)}
    roots = set(filter(None, map(_root_of, (*_environment_modules(job), *_entry_point_modules(job)))))
    for name in _without_galampi(sorted(sys.modules)):
        is_of_package = name.partition(".")[0] in packages and "site-packages" not in _path_of(name).parts
        is_beside = bool(roots) and _root_of(name) in roots
        is_own = name in names or is_of_package or is_beside or (folder and _is_below(folder, _path_of(name)))
        if is_own and (digest := _hash_source(name)):
            sources[name] = f"{_path_of(name)} {digest}"
    return sources


def _without_galampi(names: Iterable[str]) -> list[str]:
    """Leave out galampi's modules, except for the shipped jobs: a newer galampi is no change of the user's code."""
    return [name for name in names if name.partition(".")[0] != "galampi" or name.startswith("galampi.jobs.")]


def _environment_modules(job: Job) -> set[str]:
    return {module for key, module in named_modules(job) if key.startswith("environment.")}


def find_changed_code(job: Job, recorded: Sequence[str]) -> list[str]:
    """Return the imported modules that the environment may use, and that differ from those that a run has recorded."""
    # A script changes with the settings that it gives. Any other module may hold a part of the reward.
    unused = {"__main__", "__mp_main__", *(module for _, module in named_modules(job))} - _environment_modules(job)
    imported = sys.modules.keys() - unused
    digests = {name: digest for name, *_, digest in map(str.split, recorded) if name in imported}
    return find_changed_modules(digests, job.modules_folder)


def find_changed_modules(digests: Mapping[str, str], folder: str) -> list[str]:
    """Return the modules whose SHA-256 is not the given one, without importing any. Missing modules do not count."""
    return [name for name in _without_galampi(digests) if _hash_source(name, folder) not in ("", digests[name])]


def recorded_data_files(attributes: Mapping[str, Any]) -> dict[str, str]:
    """Return the hash of each data file in the attributes of a run."""
    return dict(json.loads(attributes.get("data_files", "{}")))


def require_same_code(job: Job, attributes: Mapping[str, Any], run: Path, way_to_drop: str) -> None:
    """Raise UserError if the environment's code or data differ from those in a run's attributes, unless allowed."""
    if job.environment.allow_changed_code:
        return
    before = recorded_data_files(attributes)
    files = [path for path, digest in hash_files(before, job.modules_folder).items() if digest != before[path]]
    if (modules := find_changed_code(job, attributes.get("modules", ()))) or files:
        changed = f"module {', '.join(modules)}" if modules else f"file {files[0]!r}"
        raise UserError(
            f"{run}: the {changed} has changed since this run took its env steps; if rewards and "
            f"observations are still the same, keep these steps by --environment.allow_changed_code true; otherwise "
            f"drop them: {way_to_drop}"
        )


@contextmanager
def explain_user_errors(subject: str, hint: str = "") -> Iterator[None]:
    """Raise an exception of the user's code as a UserError: `SUBJECT ValueError: no width; HINT`."""
    try:
        yield
    except USER_CODE_ERRORS as error:
        raise UserError(f"{subject} {describe_error(error)}{hint}") from error


def describe_error(error: BaseException) -> str:
    """Return the type and the text of an error in one line."""
    return " ".join(f"{type(error).__name__}: {error}".split()).removesuffix(":")
