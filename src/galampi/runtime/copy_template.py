"""Copies the folder of a solver's case, so that the copy works as the case does, and never writes to it."""

import errno
import os
import shutil
import stat
from pathlib import Path


def copy_template(template: Path, folder: Path) -> None:
    """Fill a folder with a writable copy of a template; raise OSError if that fails.

    Links within the template, hard ones too, become links within the copy. Anything else that a link names is copied
    once, because a solver would write through the link.
    """
    copies, files = {template.resolve(): folder.resolve()}, dict[tuple[int, int], Path]()

    def copy(source: Path, target: Path, root: Path) -> None:
        status = source.lstat()
        if stat.S_ISLNK(status.st_mode):
            copy_link(source, target, root)
            return
        if stat.S_ISDIR(status.st_mode):
            target.mkdir(exist_ok=True)
            for child in sorted(source.iterdir()):
                copy(child, target / child.name, root)
        elif stat.S_ISFIFO(status.st_mode):
            os.mkfifo(target)
        elif status.st_nlink > 1 and (first := files.setdefault((status.st_dev, status.st_ino), target)) != target:
            target.hardlink_to(first)
        else:
            shutil.copy2(source, target)
        target.chmod(status.st_mode | stat.S_IWUSR)

    def copy_link(link: Path, target: Path, root: Path) -> None:
        text, real = link.readlink(), Path(os.path.realpath(link))
        if not os.path.normpath(link.parent.relative_to(root) / text).startswith(("/", "..")):
            target.symlink_to(text)
        elif copied := next(filter(real.is_relative_to, copies), None):
            target.symlink_to(os.path.relpath(copies[copied] / real.relative_to(copied), target.parent))
        elif not (real.is_file() or real.is_dir()):  # Such as /dev/null.
            target.symlink_to(real)
        elif target.is_relative_to(real):
            raise OSError(errno.ELOOP, f"the link {link} leads to a folder that holds the copy")
        else:
            copies[real] = target
            copy(real, target, real)

    copy(template.resolve(), folder.resolve(), template.resolve())
