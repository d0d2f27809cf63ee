"""The job with torch's DistributedDataParallel and its PowerSGD hook, in 16 bits.

The settings are `rank`, and `every`: the steps whose gradients are added up for one update.
"""

from contextlib import nullcontext

import torch.distributed as dist
from host import PATIENCE, HostTraining
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_wrapper
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel


class WithPowerSGD(HostTraining):
    def __init__(self) -> None:
        super().__init__()
        dist.init_process_group(
            "gloo", store=self.store, rank=self.me, world_size=self.hosts, timeout=PATIENCE
        )
        self._wrapper = DistributedDataParallel(
            self.model,
            init_sync=False,  # all hosts have the pretrained model
            bucket_cap_mb=10_000,  # with gloo, the hook needs one bucket
            find_unused_parameters=True,  # so that the bucket is never rebuilt
        )
        state = PowerSGDState(None, self.settings["rank"], start_powerSGD_iter=2)
        # torch begins with two uncompressed means in case it rebuilds the bucket. Skip them.
        state.iter = state.start_powerSGD_iter
        self._wrapper.register_comm_hook(state, self._sleep_and_average)

    def _sleep_and_average(self, state: PowerSGDState, bucket: dist.GradBucket) -> Future[Tensor]:
        self.sleep()  # otherwise the mean would travel before its gradients exist
        mean = bf16_compress_wrapper(powerSGD_hook)(state, bucket)
        mean.wait()  # otherwise the search for unused parameters may come between the hook's means
        return mean

    def _is_update(self, step: int) -> bool:
        return step % self.settings["every"] == 0

    def compute_gradients(self, step: int, batch: Tensor) -> None:
        with nullcontext() if self._is_update(step) else self._wrapper.no_sync():
            (self._wrapper(batch) / self.settings["every"]).backward()

    def update(self, step: int) -> None:
        if self._is_update(step):
            nn.utils.clip_grad_norm_(self.parameters, 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()


if __name__ == "__main__":
    WithPowerSGD().run_share()
    dist.destroy_process_group()
