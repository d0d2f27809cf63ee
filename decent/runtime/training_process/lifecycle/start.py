"""Connect a worker to its peers, and get it ready for its first step."""

from collections.abc import Callable
from dataclasses import replace

from decent.errors import ModelError
from decent.files.worker_log import say
from decent.learning import scaled_rates
from decent.model.arithmetic import arithmetic_environment
from decent.model.norms import layers_with_statistics
from decent.runtime.training_process import seeding
from decent.runtime.training_process.first_batch import FirstBatch
from decent.runtime.training_process.lifecycle import site_start
from decent.runtime.training_process.lifecycle.reporter import Reporter
from decent.runtime.training_process.lifecycle.state import WorkerState
from decent.runtime.training_process.session import PeerSession, communicator_spec
from decent.runtime.training_process.site import SiteSteps
from decent.schedule import Continuous, may_need_plan
from decent.worker.continuous.step_size import largest_lr_factor


def check_privacy(state: WorkerState) -> None:
    """Refuse norm layers whose statistics have no noise. Opacus refuses only trainable ones."""
    if not state.world.has_privacy or state.settings.workers == 1:
        return
    for layer in layers_with_statistics(state.inventory.model):
        if layer.training and not any(each.requires_grad for each in layer.parameters()):
            raise ModelError(
                f"other sites would get the statistics of {type(layer).__name__} without noise",
                remedy="use GroupNorm, or keep that layer in eval()",
            )


def join_peers(state: WorkerState, reporter: Reporter, while_waiting: Callable[[], None]) -> None:
    """Start the communicator, and wait until all workers can begin."""
    world = state.world
    method = state.settings.method
    topology = state.settings.topology
    layout = state.inventory.layout
    state.result.add_fields(parameters=layout.numel)
    if world.is_attached:  # its model has seen a batch already
        check_privacy(state)
    if world.config.runtime.record:
        state.result.add_fields(arithmetic=arithmetic_environment())
    if world.is_site:
        samples = site_start.publish_names(world, state.inventory.model)
        given = state.settings.samples
        state.result.add_fields(site_samples=given if given > 1 else samples)
    weight = state.merge_weight()
    on_cpu = all(device.type == "cpu" for device in state.inventory.devices)
    spec = communicator_spec(
        world, topology, method, layout, state.progress.planned, weight, state.lr_power, on_cpu
    )
    if any(each.element_size() < 4 for each in state.learnable):  # it would round short steps away
        spec = replace(spec, settings=replace(spec.settings, detects_drift=False))
    is_open = world.config.has_sites or (world.is_attached and not state.progress.planned)
    if is_open and may_need_plan(method.schedule):
        spec = replace(spec, settings=replace(spec.settings, awaits_plan=True))
    session = PeerSession(
        world,
        spec,
        state.inventory,
        state.optimizers,
        state.progress.own_steps,
        while_waiting,
        state.group.parameters,
    )
    state.session = session
    if session.warnings:
        say("\n".join(session.warnings))
        state.result.add_fields(notices=session.warnings)
    reporter.send_status(state="starting", communicator=session.communicator.pid)
    is_shared = world.config.shares_progress_with(method.names["averaging"])
    state.progress.connect(session, is_shared)
    ready = session.start()
    if world.config.has_sites:
        state.site = SiteSteps(world, session, state.progress, state.checkpointer, while_waiting)
    if state.checkpointer.found is None:
        has_joined = is_shared and world.rejoins
        state.progress.begin(ready.step if has_joined else ready.steps, ready.steps)
        state.progress.joined_after = ready.steps
    scales_rates = isinstance(method.schedule, Continuous) and method.schedule.scale_lr
    if scales_rates and not world.is_attached:
        largest = largest_lr_factor(topology.n, state.lr_power)
        told = scaled_rates.describe(state.optimizers, state.lr_power, largest)
        say(f"worker {world.me}: {told}")
    reporter.send_status(state="ready")
    world.wait_for_start(session.sync)  # others may need this model before they are ready


def begin_training(state: WorkerState, reporter: Reporter, steps: int | None) -> None:
    """Set the step counters, data positions and random seeds at all ranks of this worker."""
    world = state.world
    model = state.inventory.model
    state.synchronise_group()
    found = state.checkpointer.found
    read = found.get("read") if found else None
    counts, resumed, read = state.group.broadcast((state.progress.step_counts, bool(found), read))
    state.resumed = resumed
    state.progress.begin(*counts)
    world.readers.begin(model, state.progress.step, state.progress.planned, read)
    world.readers.before_pass = state.progress.samples.before_pass
    if not world.is_attached:
        state.common_numbers = seeding.seed_worker(world, steps, state.progress.own_steps)
    if state.settings.workers > 1 and world.config.script.is_set and not world.is_attached:
        state.first_batch = FirstBatch(model)
    seeding.save_initial_model(world, state.inventory, state.progress.own_steps)
    logged = found.get("progress", {}).get("logged") if found else None
    is_new = not (resumed or world.rejoins)
    state.recorder.begin(
        world.first_step if world.is_attached else state.progress.step, is_new, logged
    )
    state.checkpointer.begin(
        state.session, lambda: state.progress.state() | {"logged": state.recorder.state()}
    )
    steps_before = state.progress.result_fields()["own_steps"]
    reporter.send_status(state="training", step=state.progress.step, steps_before=steps_before)
    world.stop.patient = True
