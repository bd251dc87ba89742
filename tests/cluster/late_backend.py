"""A process group for CPU tensors that completes late, as NCCL does.

NCCL's `wait` only orders GPU streams. It returns even if a peer has died, so Python runs ahead of the collective,
and only a synchronization blocks. Here, Gloo moves the data, and `synchronize` stands for the GPU's. A failed
collective raises no error, leaves NaN in its output, and blocks `synchronize` until its group is aborted.
"""

import threading

import torch
import torch.distributed as dist

_pending_work = []


def synchronize(*_):
    """Waits for all collectives that were started."""
    while _pending_work:
        work = _pending_work[0]
        if not work.complete():
            work.group.aborted.wait()
        if work in _pending_work:
            _pending_work.remove(work)


class LateWork(dist.Work):
    """A collective that runs on copies of its outputs. The outputs hold NaN until it is complete."""

    def __init__(self, group, outputs, launch):
        super().__init__()
        self.group = group
        self._outputs = outputs
        self._copies = [output.detach().clone() for output in outputs]
        self._work = launch(self._copies)
        self._has_succeeded = None

        for output in outputs:
            if output.is_floating_point():
                output.data.fill_(torch.nan)
        if group.defers_results or not self.complete():
            _pending_work.append(self)

    def complete(self):
        if self._has_succeeded is None:
            try:
                self._work.wait()
            except RuntimeError:
                self._has_succeeded = False
            else:
                self._has_succeeded = True
                for output, result in zip(self._outputs, self._copies, strict=True):
                    output.data.copy_(result)
        return self._has_succeeded

    def wait(self, timeout=None):
        return True

    def is_completed(self):
        return bool(self._has_succeeded)

    def get_future(self):
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


class LateProcessGroup(dist.ProcessGroup):
    """With `defers_results`, even a successful collective has no result before `synchronize`. DDP cannot work with
    that, because it relies on the order of a stream.
    """

    def __init__(self, store, rank, size, timeout, defers_results=False):
        super().__init__(rank, size)
        self.defers_results = defers_results
        self.aborted = threading.Event()
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)

    def getBackendName(self):
        return "late"

    def allreduce(self, tensors, opts=None):
        options = opts or dist.AllreduceOptions()
        return LateWork(self, tensors, lambda copies: self._gloo.allreduce(copies, options))

    def broadcast(self, tensors, opts):
        return LateWork(self, tensors, lambda copies: self._gloo.broadcast(copies, opts))

    def allgather(self, outputs, inputs, opts=None):
        return LateWork(self, outputs[0], lambda copies: self._gloo.allgather([copies], inputs))

    def all_gather_single(self, output, tensor, opts=None):
        return self.allgather([list(output.view(self.size(), *tensor.shape))], [tensor])

    def barrier(self, opts=None):
        work = self.allreduce([torch.zeros(1)])
        synchronize()
        return work

    def abort(self):
        self.aborted.set()

    def shutdown(self):
        pass


def install():
    """Enables `init_process_group("late")`, and makes `torch.cpu.synchronize` wait for its collectives."""
    dist.Backend.register_backend("late", LateProcessGroup, devices=["cpu"])
    torch.cpu.synchronize = synchronize
