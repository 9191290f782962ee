"""Handlers of the signals that stop a job."""

import subprocess
import sys


def test_release_restores_the_previous_handlers() -> None:
    program = """
import os, signal
from galampi.runtime.stop_signals import StopSignals
taken = []
signal.signal(signal.SIGTERM, lambda number, frame: taken.append(number))
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signal.signal(signal.SIGINT, signal.default_int_handler)  # What a shell starts in the background ignores it.
signals = StopSignals()
os.kill(os.getpid(), signal.SIGTERM)
assert signals.caught == signal.SIGTERM and not taken
signals.release()
os.kill(os.getpid(), signal.SIGTERM)
os.kill(os.getpid(), signal.SIGHUP)
assert taken == [signal.SIGTERM]
try:
    os.kill(os.getpid(), signal.SIGINT)
except KeyboardInterrupt:
    taken.append("interrupt")
assert taken == [signal.SIGTERM, "interrupt"]
"""
    answer = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert (answer.returncode, answer.stderr) == (0, "")


def test_reinstall_takes_signals_back_from_the_users_code() -> None:
    program = """
import faulthandler, os, signal
from galampi.runtime.stop_signals import StopSignals
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signals = StopSignals()
signal.signal(signal.SIGINT, signal.SIG_DFL)
faulthandler.register(signal.SIGUSR1)
signals.reinstall()
os.kill(os.getpid(), signal.SIGHUP)
assert signals.caught is None
os.kill(os.getpid(), signal.SIGUSR1)
assert signals.caught == signal.SIGUSR1
os.kill(os.getpid(), signal.SIGINT)
"""
    answer = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert (answer.returncode, answer.stderr) == (0, "")


def test_sigterm_ends_a_forked_process() -> None:
    program = """
import os, signal, time
from galampi.runtime.stop_signals import StopSignals
signals = StopSignals()
ready, said = os.pipe()
child = os.fork()
if not child:
    with signals:
        os.write(said, b".")
        time.sleep(60)
os.read(ready, 1)
os.kill(child, signal.SIGTERM)
assert os.waitpid(child, 0)[1] == signal.SIGTERM, "ended in another way"
assert signals.caught is None
"""
    answer = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert (answer.returncode, answer.stderr) == (0, "")
