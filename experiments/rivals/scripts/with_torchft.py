"""The job with torchft's Streaming DiLoCo.

The settings are `fragments` (1 or 3), `every`: the steps between the means of any two fragments,
`delay`: the steps during which a mean travels, `alpha`: the weight of the local fragment when the
mean arrives, and the `outer` rate and `momentum` of Nesterov's method.
"""

from datetime import timedelta

import torch
import torch.distributed as dist
from host import PATIENCE, HostTraining
from torch import nn
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

LIGHTHOUSE_PORT, REPLICA_PORT = 29510, 29600


def split(model: nn.Module, fragments: int) -> list[nn.Module]:
    """Return the trained modules as one fragment, or as three of equal size."""
    thirds = [
        nn.ModuleList([model.attention_in, model.attention_out]),
        model.mlp_in,
        nn.ModuleList([model.mlp_out, model.last_norm]),
    ]
    return {1: [nn.ModuleList(thirds)], 3: thirds}[fragments]


def main() -> None:
    training = HostTraining()
    settings = training.settings
    lighthouse = f"{training.first_address}:{LIGHTHOUSE_PORT}"
    if training.me == 0:
        server = LighthouseServer(lighthouse, training.hosts, heartbeat_timeout_ms=600_000)
    store = dist.TCPStore(training.address, REPLICA_PORT, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(PATIENCE),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=training.hosts,
        use_async_quorum=False,
        timeout=PATIENCE,
        quorum_timeout=PATIENCE,
        rank=0,
        world_size=1,
        store_addr=training.address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=f"host{training.me}",
        hostname=training.address,
        heartbeat_interval=timedelta(seconds=5),
        init_sync=False,  # all hosts have the pretrained model
    )
    manager.start_quorum()  # connects the hosts before the clock starts
    fragments = split(training.model, settings["fragments"])
    momentum = settings["momentum"]
    outer = [
        torch.optim.SGD(each.parameters(), settings["outer"], momentum, nesterov=momentum > 0)
        for each in fragments
    ]
    with DiLoCo(
        manager,
        fragments,
        training.optimizer,
        outer,
        sync_every=settings["every"] * len(fragments),
        use_bucketization=True,
        fragment_sync_delay=settings["delay"],
        fragment_update_alpha=settings["alpha"],
    ):
        training.run_share()
    if manager.current_step() != training.task.steps // settings["every"]:
        raise SystemExit(f"only {manager.current_step()} means have succeeded")
    manager.shutdown(wait=False)
    if training.me == 0:
        server.shutdown()


if __name__ == "__main__":
    main()
