"""`run.json`: which run a folder holds, whether it can be resumed, and whether its code is trusted.

`run.json` stores the id of the run, the configuration that it began with, and how often it was
resumed. A resumed run has another name on the wire, so messages of its former processes are
refused.

A run resumes only with the configuration that it began with; settings of where and how workers run
may change. A folder is trusted if this user owns it and it is where the run began. A copy may come
from anyone, so the code that it would run has to be named (see `trust`).
"""

import hashlib
import json
import os
import re
import secrets
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Annotated, Any

import msgspec

from decent import compat
from decent import config as configs
from decent.compat.run import missing_fields, with_script
from decent.config import NAMED, PLACES, Config, Strict
from decent.errors import ConfigError, DamagedFile
from decent.files import digests
from decent.files.earlier_files import EarlierFiles
from decent.files.hidden import noted_paths
from decent.files.machines import read_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, read_json, write_atomic, write_json
from decent.inputs import toml, trust
from decent.inputs.script import DRAWN_SEED, NONE, Script
from decent.launcher.machine.stored import best_cut, checkpoints_in_cut
from decent.launcher.rendezvous import own_address
from decent.launcher.stored_models import read_stored
from decent.merge import check_works_over_network
from decent.runtime.shared import checkpoint_files
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.runtime.shared.endpoints import SLOW_START, Endpoints
from decent.system.files import belongs_to_user
from decent.topology import Topology
from decent.worker import CheckpointSpan

CHANGEABLE = ("runtime.", "simulation.", "work.until")
"""tables and keys of the configuration that may change before a run resumes"""
FIXED = ("runtime.chunk_kib", "runtime.ledger")
"""settings in these tables that must not change"""
METHOD_KEYS = ("averaging", "dynamics.name", "exchange.codec", "schedule.name", "topology.name")
"""keys whose defaults have changed between releases"""
NOT_STORED = ("script", "chunk_kib", "spans", "returning", "running", "damaged", "shared_name")
"""fields of `RunRecord` that `run.json` does not have"""
FOLDERS_OF_PATH = re.compile(r"(^|=)(?:/|[A-Za-z]:\\)(?:.*[/\\])?(?=.)")


def check_not_simulated(config: Config) -> None:
    """Raise ConfigError if real processes cannot run the method of `config` with its settings."""
    name = config.method.name
    if name == "network":
        return
    if name == "ideal":
        raise ConfigError(
            f"method.name = {name!r} is a simulation method, which real processes cannot run",
            remedy="simulate the run, by decent simulate, or remove method.name",
        )
    runtime = config.runtime
    needs_all = "needs every worker in every round"
    no_checkpoints = "has no checkpoints"
    conflicts = (
        (config.script.is_set, "trains a task", "the script"),
        (runtime.min_workers is not None, needs_all, "--invite and --min-workers"),
        (runtime.restarts, needs_all, "--restarts"),
        (config.work.shared is True, needs_all, "work.shared"),
        (config.work.until is not None, "makes all its steps", "--for and --until"),
        (runtime.checkpoint_every, no_checkpoints, "--checkpoint-every"),
        (runtime.checkpoint_s, no_checkpoints, "runtime.checkpoint_s"),
        (runtime.record, "cannot be recorded", "--record"),
        (config.merge.name == "apart", "ends with a merge", 'merge = "apart"'),
    )
    for is_set, reason, setting in conflicts:
        if is_set:
            raise ConfigError(
                f"the round-based method {name} {reason}",
                remedy=f"leave out {setting}, or the method",
            )
    check_works_over_network(config.make_merge())


class RunRecord(Strict, frozen=True):
    """The content of `run.json`, and what is needed to resume the run."""

    id: str
    workers: Annotated[int, msgspec.Meta(ge=1)]
    apart: bool = False
    """whether workers train independently: they neither exchange nor merge"""
    resumed: Annotated[int, msgspec.Meta(ge=0)] = 0
    """how often the run was resumed"""
    config: dict[str, Any] | None = None
    """the configuration that the run began with"""
    graph: str = ""
    """digest of the topology, rates included"""
    location: tuple[str, int] | None = None
    """path and inode of the folder when the run began; a copy has others"""
    script: Script = NONE
    """the script, if the configuration does not have it (format 1)"""
    chunk_kib: int | None = None
    """the chunk size that an older version chose for `runtime.chunk_kib = "auto"`"""
    spans: dict[int, CheckpointSpan] = msgspec.field(default_factory=dict)
    """the checkpoint at which each worker resumes"""
    returning: tuple[int, ...] = ()
    """workers that took part before and have no checkpoint"""
    damaged: tuple[str, ...] = ()
    """messages about damaged checkpoints that are skipped"""
    shared_name: str = ""
    """name of the run that several machines have agreed on"""
    running: tuple[int, ...] = ()
    """the workers with which it resumes, unless they are those that it began with"""

    @classmethod
    def new(cls, config: Config, out: Path) -> RunRecord:
        """Return a run that begins in the folder `out`."""
        topology = config.make_topology()
        return cls(
            id=secrets.token_hex(8),
            workers=topology.n,
            apart=config.apart,
            config=msgspec.to_builtins(config),
            graph=topology_digest(topology),
            location=folder_identity(out),
        )

    @property
    def name(self) -> str:
        """The name of the run in messages. It changes whenever the run is resumed."""
        if self.shared_name:
            return self.shared_name
        return f"{self.id}+{self.resumed}" if self.resumed else self.id

    def with_name(self, name: str) -> RunRecord:
        """Return a copy of this run with the `name`, "id" or "id+N", that machines agreed on."""
        id, _, resumed = name.partition("+")
        count = int(resumed) if resumed.isdecimal() else 0
        return msgspec.structs.replace(self, id=id, resumed=count, shared_name=name)

    @property
    def group_size(self) -> int:
        """The number of workers that average their models; 1 if they train independently."""
        return 1 if self.apart else self.workers

    def seed_for(self, config: Config) -> int:
        """Return the user's seed, or else one from the id, which all machines have agreed on.

        Stored runs need this formula to resume with their split.
        """
        return zlib.crc32(self.id.encode()) if config.seed == DRAWN_SEED else config.seed

    def checkpoints(self, out: Path, worker: int) -> Checkpoints:
        return Checkpoints(out, worker, self.group_size)

    def write(self, out: Path) -> None:
        fields = msgspec.structs.asdict(self)
        stored = {key: value for key, value in fields.items() if key not in NOT_STORED}
        path = RunFolder(out).identity
        with digests.updating_digest(path):
            write_json(path, compat.add_format_number(stored))

    def prepare_folder(self, out: Path, config: Config, workers: Iterable[int]) -> float:
        """Write the run's files, and remove what `workers` wrote after their checkpoints.

        Call it with the folder locked. Returns the time in the trace, in seconds, at which the
        checkpoints were taken; 0 if the run starts from the beginning.
        """
        alone = not self.shared_name  # other machines may have resumed it without this one
        if self.resumed and alone and read_unfinished_run(out).resumed != self.resumed - 1:
            raise ConfigError(
                f"{out}: another process has resumed this run in the meantime",
                remedy="resume a run from one place only",
            )
        _follow_copied_files(out)
        has_copies = RunFolder(out).script_files.exists()
        if has_copies and not (belongs_to_user(out) and _is_original_folder(out)):
            EarlierFiles(out).set_aside()
        configs.write_config(config, out)
        self.write(out)
        files = RunFolder(out)
        digests.remove_with_digest(files.summary)
        for worker in workers:
            files.worker(worker).prepared.unlink(missing_ok=True)
            files.worker(worker).barrier.unlink(missing_ok=True)
        for worker in {*workers} - {*self.returning}:
            own = files.worker(worker)
            own.path.mkdir(parents=True, exist_ok=True)
            outdated = [own.endpoint, own.result, own.ready]
            if self.rejoins_without_checkpoint(worker):  # then its journals do not continue
                outdated += [own.ledger, own.trace, own.older_trace]
            for path in outdated:
                digests.remove_with_digest(path)
        start_s = 0.0
        if self.group_size > 1:
            for worker, span in self.spans.items():
                if worker in workers:
                    tree = self.checkpoints(out, worker).load_communicator_state(span, whole=False)
                    start_s = max(start_s, tree["s"])
        return start_s

    def rejoins_without_checkpoint(self, worker: int) -> bool:
        """Return whether a worker takes over a neighbour's model, because it has no checkpoint that
        is consistent with the other workers'."""
        if worker in self.returning:
            return True
        return bool(self.spans) and worker not in self.spans and not self.apart


def read_unfinished_run(out: Path, option: str = "--resume") -> RunRecord:
    """Return the unfinished run in a folder, which the user has named with `option`.

    Raises ConfigError if the folder has none.
    """
    files = RunFolder(out)
    if not files.identity.is_file() or not files.config.is_file():
        raise ConfigError(
            f"{option} {out}: this is not the folder of a run of `decent launch`, which has the "
            f"files {files.config.name} and {files.identity.name}",
            remedy="check the path",
        )
    if _is_run_finished(out):
        raise ConfigError(
            f"{option} {out}: this run has finished, so it cannot be resumed",
            remedy="its models are in the folder; start a new run to train more",
        )
    number = 1 + len([*files.phases.glob("*")])
    if number > max((files.first_phase(each.me) for each in files.existing_workers()), default=1):
        raise ConfigError(
            f"{option} {out}: the run was interrupted in training {number} of its script, which "
            "cannot skip the earlier ones",
            remedy=f"start a new run that loads the models in {files.phase(number - 1).path}",
        )
    return read_run_file(out)


def read_run_file(out: Path) -> RunRecord:
    """Return the content of `run.json`. Raises DamagedFile if it was changed or is invalid."""
    path = RunFolder(out).identity
    digests.check_digest(path)
    data = compat.upgrade_data("run", read_json(path), path)
    with DamagedFile.about(path):
        return msgspec.convert(data, RunRecord)


def read_configuration(out: Path, overrides: Iterable[str] = ()) -> Config:
    """Return the configuration of the run or simulation in `out`, with its script."""
    files = RunFolder(out)
    script = read_run_file(out).script if files.identity.is_file() else NONE
    if not script.is_set:
        return configs.load(files.config, overrides)
    tables = with_script(toml.read(files.config), msgspec.to_builtins(script))
    for override in overrides:
        toml.apply_setting(tables, override)
    return configs.from_dict(tables)


def with_local_script(out: Path, config: Config) -> Config:
    """Return `config` with its script's path fixed for a run copied from another machine.

    The script is looked for where it is if it was copied along with `out`, then at its stored path,
    and then in the current folder.
    """
    stored = config.script.file
    if stored is None or _is_original_folder(out):
        return config
    candidates = [Path(stored), Path(PureWindowsPath(stored).name)]  # which knows both separators
    if began_at := _location_at_start(out):
        candidates.insert(0, _copied_along(Path(stored), began_at[0], out))
    local = next(filter(Path.is_file, candidates), None)
    if local is None:
        return config
    script = msgspec.structs.replace(config.script, file=str(local.resolve()))
    return msgspec.structs.replace(config, script=script)


def _copied_along(path: Path, former: str, out: Path) -> Path:
    """Return where `path` is if it was copied along with the folder `former`, which is now `out`.

    Otherwise return `path`.
    """
    with suppress(ValueError):  # they were on two drives
        moved = Path(os.path.normpath(out.resolve() / os.path.relpath(path, former)))
        if (moved.parent if moved.name == "**" else moved).exists():
            return moved
    return path


def _follow_copied_files(out: Path) -> None:
    """If `out` is a copy, update its lists of the script's files, by which logs are continued."""
    with suppress(OSError, DamagedFile):
        began_at = _location_at_start(out)
        if began_at is None or began_at == folder_identity(out):
            return
        for worker in RunFolder(out).existing_workers():
            if worker.written.is_file():
                paths = [_copied_along(path, began_at[0], out) for path in noted_paths([worker])]
                lines = "".join(f"{json.dumps(str(path))}\n" for path in paths)
                write_atomic(worker.written, lines.encode())
            if worker.first_step.is_file():
                os.utime(worker.first_step, (0, 0))  # a copy may have lost the files' times


def without_former_addresses(out: Path) -> list[str]:
    """Return settings, as KEY=VALUE, that undo the addresses which `out` has of another machine."""
    try:
        own_address(read_configuration(out).runtime.host)
    except ConfigError:
        return ['runtime.announce=""', f'runtime.host="{configs.RuntimeTable().host}"']
    return [] if _is_original_folder(out) else ['runtime.announce=""']


def former_workers(out: Path | None) -> tuple[int, ...]:
    """Return the workers that the machine of the folder `out` has run.

    If `machines.json` was cut off, as it may be in a bucket, their checkpoints tell.
    """
    if out is None:
        return ()
    for machine in read_machines(out):
        if machine.here:
            return tuple(machine.workers)
    return tuple(each.me for each in RunFolder(out).existing_workers() if each.checkpoints.is_dir())


def _is_run_finished(out: Path) -> bool:
    """Return whether the workers were merged or, if they train apart, have all finished."""
    files = RunFolder(out)
    if files.merged.exists():
        return True
    if not files.summary.is_file():
        return False
    summary = read_json(files.summary)
    if not isinstance(summary, dict):
        return False
    if files.invitation.exists() and summary.get("merge") != "apart":
        return False  # this machine has left, and the others may still train
    return summary.get("interrupted") is False and summary.get("faults") == []


def prepare_resume(out: Path, restarts: int = 0, workers: int | None = None) -> RunRecord:
    """Return the run in `out` with the checkpoints at which its workers resume.

    If `restarts` is not 0, workers without a checkpoint may rejoin the others with a neighbour's
    model. So do workers whose checkpoints are far older than the others'. Workers that train apart
    may always start from scratch. Writes nothing, and imports nothing that the folder names.

    Sites with private data need no `restarts` for that. Neither does a run that can grow, which may
    also go on with more or fewer `workers`.

    Raises InputError if `out` has no run, the configuration has changed, or checkpoints are
    missing; DamagedFile, UntrustedCode.
    """
    run = read_unfinished_run(out)
    config = read_configuration(out)
    local = with_local_script(out, config)
    check_trusted(out, local)
    check_unchanged(out, config)
    if config.method.name not in ("network", "ideal"):
        raise ConfigError(
            f"{out}: the round-based method {config.method.name} has no checkpoints",
            remedy="start the run again",
        )
    topology_workers = config.make_topology().n
    if run.workers != topology_workers:
        raise ConfigError(
            f"{RunFolder(out).identity}: the run has {run.workers} workers, but its topology has "
            f"{topology_workers}",
            remedy="undo what was changed since the run began",
        )
    if workers not in (None, run.workers) and not (
        config.can_grow
        and workers in range(1, config.places + 1)
        and not RunFolder(out).phases.is_dir()
    ):
        raise ConfigError(
            f"--resume {out}: this run of {run.workers} workers cannot go on with -n {workers}",
            remedy="leave out -n. Only a run with --averaging gossip and its default graph can "
            f"change its size, to at most {PLACES}, and only in its script's first training",
        )
    damaged: list[str] = []
    with folder_lock(out):  # a run that goes on replaces its checkpoints while they are read
        spans = checkpoint_files.resume_points(out, config.places, run.group_size, damaged)
    if not spans:
        what = "all checkpoints are damaged" if damaged else "this run has no checkpoint"
        raise ConfigError(
            "; ".join([*damaged, f"--resume {out}: {what}"]),
            remedy="start a new run; decent launch --checkpoint-every N takes checkpoints",
        )
    missing = [worker for worker in range(run.workers) if worker not in spans]
    missing = [worker for worker in missing if Endpoints(out).find(worker).gone != SLOW_START]
    if missing and not (restarts or run.apart or config.can_grow or config.has_sites):
        raise ConfigError(
            "; ".join([*damaged, f"--resume {out}: {_describe_missing_checkpoints(missing)}"]),
            remedy="add --restarts 1 to let them rejoin with a neighbour's model",
        )
    if run.group_size > 1:
        spans = _prefer_recent_checkpoints(out, run, spans, config.places)
    numbers = sorted(range(config.places), key=lambda worker: worker not in spans)
    running = sorted(numbers[: workers or max(run.workers, len(spans))])
    run = msgspec.structs.replace(
        run,
        resumed=run.resumed + 1,
        spans=spans,
        running=()
        if running == [*range(run.workers)] and max(spans) < run.workers
        else tuple(running),
        damaged=tuple(damaged),
        location=folder_identity(out),
    )
    if run.config is None:
        return _with_missing_fields(run, out, local)
    script = msgspec.to_builtins(local.script)
    return msgspec.structs.replace(run, config=run.config | {"script": script})


def _prefer_recent_checkpoints(
    out: Path, run: RunRecord, spans: dict[int, CheckpointSpan], places: int
) -> dict[int, CheckpointSpan]:
    """Return the checkpoints to resume from: `spans`, or newer ones if `spans` are far behind.

    That happens if some workers trained on for long after another one had left.
    """
    if all(span == run.checkpoints(out, me).spans()[-1] for me, span in spans.items()):
        return spans
    recent = read_stored(out, run.name, range(places), run.group_size, []).spans
    return checkpoints_in_cut(recent, best_cut(recent))


def with_checkpoints(
    run: RunRecord, out: Path, config: Config, spans: dict[int, CheckpointSpan]
) -> RunRecord:
    """Return `run`, set up so that its workers resume from the checkpoints `spans` in `out`."""
    before = read_run_file(out)
    run = msgspec.structs.replace(run, spans=spans)
    if run.apart:  # no machine leads, so each keeps the id that its checkpoints have
        run = run.with_name(f"{before.id}+{before.resumed + 1}")
    return run if before.config is not None else _with_missing_fields(run, out, config)


def _describe_missing_checkpoints(workers: list[int]) -> str:
    """Return a sentence about workers that have no usable checkpoint."""
    consistent = "consistent with the other workers' checkpoints"
    if len(workers) == 1:
        return f"worker {workers[0]} has no checkpoint that is {consistent}"
    return f"workers {', '.join(map(str, workers))} have no checkpoints that are {consistent}"


def _with_missing_fields(run: RunRecord, out: Path, config: Config) -> RunRecord:
    """Return `run` with the fields that its `run.json` lacks."""
    worker, span = next(iter(run.spans.items()), (0, None))
    state = {}
    if span is not None and run.group_size > 1:
        state = run.checkpoints(out, worker).load_communicator_state(span, whole=False)
    graph = topology_digest(config.make_topology())
    return msgspec.structs.replace(run, **missing_fields(msgspec.to_builtins(config), graph, state))


# is it still the same run?


def topology_digest(topology: Topology) -> str:
    text = repr((topology.n, [*topology.edges], [float(rate) for rate in topology.rates]))
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def check_unchanged(out: Path, config: Config) -> None:
    """Raise ConfigError if `config` is not the configuration that the run in `out` began with.

    Settings of where and how the workers run may change.
    """
    changed = config_changes(out, config)
    if changed:
        raise ConfigError(
            f"--resume {out}: the configuration has changed since the run began: "
            f"{'; '.join(changed[:3])}",
            remedy=f"restore the old value in {RunFolder(out).config}, or start a new run",
        )


def was_begun_here(out: Path, worker: int) -> bool:
    """Return whether `out` is the folder of a run in which this machine runs `worker`."""
    files = RunFolder(out)
    return files.identity.is_file() or files.worker(worker).terms.is_file()


def with_stored_method(out: Path, config: Config) -> Config:
    """Return `config` with the averaging method of the run in `out`, unless the user chose one.

    An earlier release had other defaults, and its command has to continue its run.
    """
    path = RunFolder(out).identity
    if not path.is_file():
        return config
    if read_json(path, dict[str, Any]).get(compat.KEY) == compat.FORMAT:
        return with_stored_defaults(out, config)
    stored = read_configuration(out)
    config = with_stored_defaults(out, config)
    names = {key.partition(".")[0] for key in config.defaulted if key in METHOD_KEYS}
    parts = {name: getattr(stored, name) for name in names}
    return msgspec.structs.replace(config, **parts, defaulted=stored.defaulted)


def with_stored_defaults(out: Path, config: Config) -> Config:
    """Return `config` with the seed and graph of the run in `out`, where it has defaults."""
    stored = read_configuration(out)
    if config.seed == DRAWN_SEED:
        config = msgspec.structs.replace(config, seed=stored.seed)
    if (
        "topology.name" in {*config.defaulted} & {*stored.defaulted}
        and config.averaging == stored.averaging
    ):
        graph = msgspec.structs.replace(config.topology, name=stored.topology.name)
        return msgspec.structs.replace(config, topology=graph)
    return config


def check_same_run(out: Path, config: Config) -> None:
    """Raise ConfigError if a command with `config` and `-o out` cannot continue the run in `out`,
    because that has finished or is another one."""
    if not RunFolder(out).identity.is_file():
        return  # it was interrupted before it began
    read_unfinished_run(out, "-o")
    changed = config_changes(out, config)
    if changed:
        raise ConfigError(
            f"-o {out}: this folder has another run: {'; '.join(changed[:3])}",
            remedy="repeat the command that began it, or choose a new or an empty folder for -o",
        )


def config_changes(out: Path, config: Config) -> list[str]:
    """Return how `config` differs from the configuration that the run in `out` began with.

    If `out` has moved, its project may have too. Then only the last part of a path counts.
    """
    run = read_run_file(out)
    if run.config is None:
        return []
    with DamagedFile.about(RunFolder(out).identity):
        began_with = msgspec.convert(run.config, Config)  # with the keys that were added since
    now = _settings_without_secrets(config)
    before = _settings_without_secrets(began_with)
    has_moved = run.location != folder_identity(out)
    changed = []
    for key in sorted({*now, *before}):
        may_change = key == "defaulted" or (key.startswith(CHANGEABLE) and key not in FIXED)
        if has_moved and _without_folders(now.get(key)) == _without_folders(before.get(key)):
            continue
        if now.get(key) != before.get(key) and not may_change:
            changed.append(f"{key} is now {now.get(key)!r}, and was {before.get(key)!r}")
    if not changed and run.graph and topology_digest(config.make_topology()) != run.graph:
        changed = [f"the edges or rates of {config.topology.name} have changed"]
    return changed


def _without_folders(value: Any) -> Any:
    """Return a setting with only the last part of each absolute path, as in --data=/a/photos."""
    if isinstance(value, list):
        return [*map(_without_folders, value)]
    return FOLDERS_OF_PATH.sub(r"\1", value) if isinstance(value, str) else value


def _settings_without_secrets(config: Config) -> dict[str, Any]:
    settings = dict(flatten_settings(msgspec.to_builtins(config)))
    return settings | {"script.arguments": [*config.script.without_secrets().arguments]}


def flatten_settings(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each setting of nested tables with its dotted key."""
    if isinstance(value, Mapping) and value:
        for name, inner in value.items():
            yield from flatten_settings(inner, f"{key}.{name}" if key else name)
    else:
        yield key, list(value) if isinstance(value, tuple) else value


# is its code trusted?


def folder_identity(out: Path) -> tuple[str, int]:
    """Return the path and inode of a folder, which distinguish it from a copy."""
    return str(out.resolve()), out.stat().st_ino


def _is_original_folder(out: Path) -> bool:
    """Return whether the run began in this folder, which is not a copy."""
    return _location_at_start(out) == folder_identity(out)


def _location_at_start(out: Path) -> tuple[str, int] | None:
    return read_run_file(out).location if RunFolder(out).identity.is_file() else None


def check_trusted(out: Path, config: Config) -> None:
    """Raise UntrustedCode if a copied run folder, or another user's, would run unapproved code."""
    if belongs_to_user(out) and _is_original_folder(out):
        return
    script = config.script.program
    if script and not trust.is_trusted(script):
        trust.refuse_untrusted(script, out, f" ({' '.join(config.script.words)})")
    tables = msgspec.to_builtins(config)
    trust.check([tables[name] for name in NAMED], out)
