"""The job with hivemind. The peers know only each other, and look for no other network.

They make local updates. A mean of the parameters, in 8 or 16 `bits`, arrives after each `every`
steps, and has travelled for `delay` steps.
"""

import logging

import bitsandbytes  # noqa: F401  otherwise the first mean would wait for this import
import hivemind
from hivemind.compression import (
    BlockwiseQuantization,
    Float16Compression,
    SizeAdaptiveCompression,
)
from hivemind.optim.state_averager import TrainingStateAverager
from host import PATIENCE, HostTraining

PATIENCE_S = PATIENCE.total_seconds()
MATCHMAKING_S, REQUEST_S = 2.0, 1.5
"""A group begins as soon as it has all hosts, and waits at most so long for them."""
CODES = {
    # The other codes in 8 bits cut off the large weights of gpt2. Small tensors keep 16 bits.
    8: SizeAdaptiveCompression(2**16, Float16Compression(), BlockwiseQuantization()),
    16: Float16Compression(),
}


class WithLocalUpdates(HostTraining):
    """Uses the averager of hivemind's Optimizer directly.

    With `use_local_updates`, the Optimizer's next step waits for a mean that is on its way, even
    with `delay_state_averaging`. Here the steps go on, which is faster.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dht = hivemind.DHT(
            initial_peers=[self.store.get("first peer").decode()] if self.me else None,
            host_maddrs=[f"/ip4/{self.address}/tcp/0"],
            use_ipfs=False,
            use_relay=False,
            use_auto_relay=False,
            auto_nat=False,
            nat_port_map=False,
            startup_timeout=60,
            start=True,
        )
        if self.me == 0:
            self.store.set("first peer", str(self.dht.get_visible_maddrs()[0]))
        self.averager = TrainingStateAverager(
            dht=self.dht,
            prefix="job",
            optimizer=self.optimizer,
            initialize_optimizer=False,
            delta_rule_averaging=True,
            compression=CODES[self.settings["bits"]],
            target_group_size=self.hosts,
            min_group_size=self.hosts,
            min_matchmaking_time=MATCHMAKING_S,
            request_timeout=REQUEST_S,
            allreduce_timeout=PATIENCE_S,
            next_chunk_timeout=30,  # without one, a broken stream stops a host for good
            part_size_bytes=2**17,  # so that a chunk takes seconds on the slowest link
            allow_state_sharing=False,
            status_loglevel=logging.INFO,
            start=True,
        )

    def update(self, step: int) -> None:
        self.optimizer.step()
        every, delay = self.settings["every"], self.settings["delay"]
        if (step + delay) % every == 0:
            self.averager.step(averaging_round=True, delay_averaging=True)
        if step % every == 0:
            self.averager.step(wait_for_delayed_updates=True)


if __name__ == "__main__":
    peer = WithLocalUpdates()
    peer.run_share()
    peer.averager.shutdown()
    peer.dht.shutdown()
