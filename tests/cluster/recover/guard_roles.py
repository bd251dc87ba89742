"""Scripts whose value `guard` must start again after a restart, or must be restored. None of the methods is run."""

import os
import signal
import sys

from cohort.recover.script.flags import FlagRole, find_role, find_value_role

temperature = 1.0


class Examples:
    class RepeatsOnRankZero:
        expected = FlagRole.SETUP, bool

        def hook(self, rank):
            if self.guard or rank != 0:
                return
            names = []
            names.append("logs")
            os.makedirs(names[0])
            sys.path.append(names[0])
            self.guard = True

    class TestsTwice:
        expected = FlagRole.SETUP, str

        def hook(self):
            if not hasattr(self, "guard") or self.guard is None:
                self.guard = "logs"
                os.makedirs(self.guard)

    class Decays:
        expected = FlagRole.BOTH, int

        def hook(self, epoch):
            if epoch != self.guard:
                self.guard = epoch
                os.makedirs(str(epoch))
                self.temperature = self.temperature * 0.9

    class DecaysGlobal:
        expected = FlagRole.BOTH, int

        def hook(self, epoch):
            global temperature
            if epoch != self.guard:
                self.guard = epoch
                os.makedirs(str(epoch))
                temperature *= 0.9

    class StepsScheduler:
        expected = FlagRole.BOTH, bool

        def hook(self, scheduler):
            if not self.guard:
                os.makedirs("logs")
                scheduler.step()
                self.guard = True

    class Appends:
        expected = FlagRole.BOTH, int

        def hook(self, epoch, loss):
            if epoch != self.guard:
                self.guard = epoch
                os.makedirs(str(epoch))
                self.first_losses.append(loss)

    class KeepsBestPath:
        expected = FlagRole.BOTH, str

        def hook(self, loss, has_improved):
            if self.guard is None or has_improved:
                os.makedirs("best", exist_ok=True)
                self.guard = f"best/{loss}"

    class KeepsBestAfterReturn:
        expected = FlagRole.BOTH, bool

        def hook(self, loss, has_improved):
            if self.guard and not has_improved:
                return
            os.makedirs("best", exist_ok=True)
            self.best = loss
            self.guard = True

    class KillsItself:
        expected = FlagRole.KILL_COUNTER, int

        def __init__(self):
            self.guard = 0

        def on_train_begin(self):
            self.guard = 0

        def hook(self):
            self.guard = self.guard + 1
            if self.guard != 10:
                return
            pid = os.getpid()
            os.kill(pid, signal.SIGKILL)

    class SignalsServer:
        expected = FlagRole.STATE, int

        def hook(self):
            self.guard += 1
            if self.guard % 50 == 0:
                os.kill(self.server_pid, signal.SIGUSR1)
                self.weight = 1 / self.guard

    class WarmsUp:
        expected = FlagRole.STATE, int

        def hook(self, optimizer):
            self.guard += 1
            if self.guard < 100:
                optimizer.rate = 1e-5
                return
            if self.has_failed:
                os._exit(1)

    class HasPatience:
        expected = FlagRole.STATE, int

        def hook(self, has_improved):
            self.guard = 0 if has_improved else self.guard + 1
            if self.guard >= 3:
                os._exit(1)


def only_guards_of_harmless_code_start_again():
    for example in filter(lambda it: isinstance(it, type), vars(Examples).values()):
        expected_role, value_type = example.expected
        if value_type is bool:
            role = find_role(example(), "guard", [])
        else:
            role = find_value_role(example(), "guard", [], is_number=value_type is int)
        assert role is expected_role, (example.__name__, role)
