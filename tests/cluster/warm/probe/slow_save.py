"""Needs longer than `stop_timeout` after a SIGTERM. With the argument `progressing`, it tells the worker."""

import os
import signal
import socket
import sys
import time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("training")
signal.sigwait([signal.SIGTERM])

folder, name = os.path.split(os.environ["COHORT_RANK_SOCKET"])
os.chdir(folder)
for _ in range(40):
    with socket.socket(socket.AF_UNIX) as worker:
        worker.connect(name)
        worker.sendall(b'{"hello":"saving"}\n')
    time.sleep(0.25 if sys.argv[1] == "progressing" else 1000)
print("the save is complete")
