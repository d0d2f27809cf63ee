"""Collect what a communicator has to know from the configuration and the model."""

from dataclasses import replace

import numpy as np
import torch
from msgspec import structs

from decent.errors import ConfigError
from decent.model.vector import Layout
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.network_model import Network
from decent.runtime.training_process.method import ExchangeMethod
from decent.runtime.world import World
from decent.system.resources import cores
from decent.topology import Topology
from decent.transport import configured

SPARING = 0.2
"""the share of its time that a script which should end sooner gives to the exchanges"""
LEAST_EFFORT = 0.04
"""the least such share, for each thread that trains on the CPU"""
ATTACHED_COPY_SHARE = 0.05
"""An unchanged script needs prompt exchanges to train as alone, so copies may take more time."""


def spare_cores(world: World, trains_on_cpu: bool) -> int:
    """Return how many cores training leaves to each communicator of this machine."""
    training = torch.get_num_threads() if trains_on_cpu else world.ranks
    return max(0, cores() // (len(world.here) or world.n) - training)


def communicator_spec(
    world: World,
    topology: Topology,
    method: ExchangeMethod,
    layout: Layout,
    steps: int | None,
    weight: float,
    lr_power: float = 0.0,
    trains_on_cpu: bool = True,
) -> CommunicatorSpec:
    """Return everything that this worker's communicator has to know."""
    config = world.config
    runtime = config.runtime
    if world.folder is None:
        raise ConfigError(
            "a run of several workers needs a folder for its files", remedy="use World(folder=…)"
        )
    if world.is_simulated:  # each worker has files of its own, and so would not find the sockets
        config = structs.replace(config, runtime=structs.replace(config.runtime, transport="tcp"))
    apart = world.is_simulated or not configured.on_one_machine(config, topology)
    announced = configured.announced_address(config, world.me, world.here or [world.me])
    settings = replace(
        configured.run_settings(config, layout.numel, np.dtype(layout.dtype).itemsize, apart),
        run=world.run,
        digest=layout.digest,
        shapes=layout.shapes,
        steps=steps,
        codec=method.codec,
        heals=method.config.heals and topology.family == method.config.topology.name,
        places=config.places,
        shares_progress=config.method.name == "network"
        and config.shares_progress_with(method.names["averaging"]),
        lr_power=lr_power,
        first_step=world.first_step,
        checkpoint_every=runtime.checkpoint_every if world.can_resume else 0,
    )
    wait = 0.0 if runtime.record or world.ranks > 1 else method.config.wait
    limits = replace(settings.limits, wait=wait, keeps_ratio=method.config.keeps_ratio)
    if limits.sites and not world.here:  # all workers are this launcher's
        limits = replace(limits, sites=replace(limits.sites, may_return=False))
    has_own_core = world.is_simulated or spare_cores(world, trains_on_cpu) > 0
    if not (limits.sites or world.is_simulated):
        least = LEAST_EFFORT * torch.get_num_threads() if trains_on_cpu else SPARING
        limits = replace(limits, job_share=SPARING, least_effort=least)
    if world.is_attached and not (limits.sites or has_own_core):
        limits = replace(limits, effort=SPARING)
    links = Network.of(config, topology) if world.is_simulated else None
    return CommunicatorSpec(
        me=world.me,
        topology=topology,
        dynamics=method.dynamics,
        schedule=method.schedule,
        settings=replace(settings, limits=limits),
        values=layout.numel,
        dtype=layout.dtype,
        phase=world.phase,
        weight=weight,
        origin_s=world.origin_s,
        folder=str(world.folder),
        address=configured.listening_address(config, topology, world.me, announced),
        announced=announced,
        shared_memory=runtime.shared_memory and not (runtime.record or world.is_simulated),
        encrypt=configured.uses_encryption(config, topology),
        key_file=configured.find_key_file(config, topology, world.me),
        ledger=False if runtime.record else runtime.ledger,
        record=runtime.record,
        trace=runtime.trace,
        span=world.span,
        rejoins=world.rejoins,
        here=world.here,
        returns=world.returns,
        copy_share=ATTACHED_COPY_SHARE if world.is_attached else CommunicatorSpec.copy_share,
        links=links,
    )
