"""The names of all files in a run folder."""

import os
import zlib
from pathlib import Path

MERGED = "merged.safetensors"
"""the merged model; `merge.sets` makes the names of further ones"""
ADAPTER = "adapter_model.safetensors"
PRETRAINED = "pretrained"
"""a folder with the merged model, if that is a complete one of transformers or diffusers"""
ANSWERS = "answers.json"
"""what a language model answers before and after its fine-tuning"""
ADAPTER_CONFIG = "adapter_config.json"
"""an adapter and its description, by the names that peft gives them"""
DIFFUSERS_ADAPTER = "pytorch_lora_weights.safetensors"


def live_variable(run: Path) -> str:
    """Return the name of the environment variable that has the live folder of a run."""
    return f"DECENT_LIVE_{zlib.crc32(os.fsencode(os.path.abspath(run))):08X}"


class RunFolder:
    """The files of the run in the folder `path`. Any of them may be missing.

    The run's own processes have some in a `live` folder; all others read the copies in `path`.
    """

    def __init__(self, path: Path, live: Path | None = None) -> None:
        self.path = path
        self.live = live = live or Path(os.environ.get(live_variable(path), path))
        self.config = path / "config.toml"
        """the complete configuration, enough to run it again; secret arguments are masked"""
        self.identity = path / "run.json"
        """which run this is, and how often it was resumed; only real processes write it"""
        self.status = path / "status.json"
        """the status of each worker; only while the run goes on"""
        self.summary = path / "summary.json"
        """the result, and what every worker did"""
        self.report = path / "report.html"
        """the run on one page, with curves"""
        self.merged = path / MERGED
        """the merged model; missing if workers are kept apart"""
        self.initial = path / "initial.safetensors"
        """the model at the start, with `merge.base`"""
        self.curve = path / "curve.jsonl"
        """a task's metrics against steps, bytes and seconds"""
        self.checkpoint = path / "checkpoint.safetensors"
        """the checkpoint of an ideal simulation"""
        self.proxy = path / "via.json"
        """the address of the proxy between the workers, if there is one"""
        self.relays = live / "relays.json"
        """where the relays are, and their secret; only if the run has several machines"""
        self.invitation = path / "invitation.txt"
        """the code with which other machines join; keep it secret"""
        self.secret = path / "secret.txt"
        """with `--private`: seeds the script on this machine; keep it secret"""
        self.keyring = path / "keyring.json"
        """what lets this machine return to an invited run after a removal; keep it secret"""
        self.offer = path / "offer.json"
        """the source files, libraries and paths of data of an invited run"""
        self.machines = live / "machines.json"
        """who takes part, or has; only if the run has several machines"""
        self.newcomers = path / "newcomers"
        """a file for each machine that asks to join; `decent invite` writes the answer into it"""
        self.removals = path / "removals"
        """a file for each machine that `decent invite` has asked to remove"""
        self.earlier = path / "earlier"
        """models that others have replaced, and workers that this machine ran at another place"""
        self.script_files = path / "script_files"
        """other versions of the script's files, if it may lack its past after a break"""
        self.alone = path / "alone"
        """the folder in which `--compare` has trained each worker of this machine alone"""
        self.baseline = path / "baseline"
        """exists in such a folder. Its scripts must leave the files of the real run as they are"""
        self.simulated = path / "simulated"
        """exists if a script is simulated. Each worker's `hidden` folder then keeps its files"""
        self.workers = path / "workers"
        """a folder for each worker, named by its number"""
        self.phases = path / "phases"
        """the files of earlier trainings, if the script trains several models in turn"""

    def phase(self, number: int) -> RunFolder:
        """Return the folder of an earlier phase (from 1), if the script trains several models."""
        return RunFolder(self.phases / str(number))

    def worker(self, me: int) -> WorkerFolder:
        """Return the folder of a worker, which need not exist."""
        return WorkerFolder(self.workers / str(me), me, self.live / "workers" / str(me))

    def first_phase(self, me: int) -> int:
        """Return the training in which worker `me` resumes. It can pass through those before."""
        number = 1
        while self.phase(number).worker(me).past.exists():
            number += 1
        return number

    def ran_elsewhere(self, me: int) -> bool:
        """Return whether worker `me` ran on another machine, so that its logs are not here."""
        own = self.worker(me)
        if own.log.exists() or own.ledger.exists():
            return False
        return self.relays.exists() or any(self.workers.glob(f"*/{own.ready.name}"))

    def existing_workers(self) -> list[WorkerFolder]:
        """Return the folders of workers that exist, in the order of their numbers."""
        paths = [*self.workers.glob("*"), *self.live.glob("workers/*")]
        numbers = {int(path.name) for path in paths if path.name.isdecimal()}
        return [self.worker(me) for me in sorted(numbers)]

    def live_files(self) -> list[Path]:
        """Return the files that belong into the live folder."""
        paths = [self.relays, self.machines]
        for worker in self.existing_workers():
            paths += [*worker.published, worker.prepared, worker.barrier]
        return paths


class WorkerFolder:
    """The files of worker `me` in the folder `path`. Any of them may be missing."""

    def __init__(self, path: Path, me: int, live: Path | None = None) -> None:
        self.path = path
        self.live = live = live or path
        self.me = me
        self.model = path / "model.safetensors"
        """its own model before the merge. With the default method, one above 64 MiB is saved only
        if there was no merge"""
        self.result = live / "result.json"
        """its part of the summary"""
        self.log = path / "log.txt"
        """its output"""
        self.metrics = path / "metrics.jsonl"
        """the losses and metrics that it has reported"""
        self.trace = path / "trace.jsonl"
        """a line for every event"""
        self.older_trace = path / "trace.1.jsonl"
        """the beginning of a long trace"""
        self.ledger = path / "ledger.jsonl"
        """what each event changed, for the audit"""
        self.tape = path / "tape.jsonl"
        """what `decent dev replay` needs"""
        self.saved_logs = path / "saved_logs"
        """copies of the log and the journals at the last checkpoint, until the worker is done"""
        self.leave = path / "leave"
        """exists if this worker was asked to leave the run"""
        self.finish = path / "finish"
        """exists if it was asked to end the training of all workers"""
        self.checkpoints = path / "checkpoints"
        """with `--checkpoint-every`, and between machines, where the newest one stays"""
        self.checkpoint_list = live / "checkpoints.json"
        """a list of them, for other machines"""
        self.endpoint = live / "endpoint.json"
        """its address and public key"""
        self.first_model = live / "initial.json"
        """the shape of its model at the start"""
        self.site = live / "site.json"
        """with `--private`: digests of its labels and tokens"""
        self.names = path / "names.json"
        """with `--private`: the label for each digest, which stays on this machine"""
        self.ready = live / "ready.json"
        """whether it has begun to train; only if the run has several machines"""
        self.terms = live / "terms.json"
        """the settings that have to be equal on all machines; only at a machine's first worker"""
        self.schedulers = live / "schedulers.json"
        """how far its learning-rate schedulers are"""
        self.alive = live / "alive.txt"
        """changes while the worker is alive between two trainings; only on several machines"""
        self.prepared = live / "prepared.json"
        """which calls of `decent.first` have ended"""
        self.barrier = live / "barrier.json"
        """how far the main process of an unchanged script is"""
        self.hidden = path / "hidden"
        """the files of a script that must not replace those of the machine's first worker"""
        self.protected = path / "protected"
        """exists if the system keeps the script of a trial from changing the user's files"""
        self.overlay_work = path / "overlay"
        """what the system needs for that, while the script runs"""
        self.copy_place = live / "copy.txt"
        """otherwise, where the copy is in which it runs (see `trials`)"""
        self.opened = path / "opened.jsonl"
        """the files that its script has read; only on a machine that invites"""
        self.written = path / "written.jsonl"
        """the files that its script has written"""
        self.first_step = path / "first_step"
        """was made at the very first step of its script, if that has no `Gossip`"""
        self.fetched = path / "fetched"
        """a model that the script has saved on another machine, while it is on its way"""
        self.past = path / "past.bin"
        """what a script without a `Gossip` has read in a training, if another one has followed"""

    @property
    def of_training(self) -> list[Path]:
        """The worker's output files of one training phase: model, result, metrics and traces."""
        traces = [self.trace, self.older_trace, self.ledger, self.tape]
        return [self.model, self.result, self.metrics, self.past, *traces]

    @property
    def published(self) -> list[Path]:
        """The files that the other machines of the run receive."""
        return [
            self.terms,
            self.endpoint,
            self.first_model,
            self.site,
            self.ready,
            self.alive,
            self.result,
            self.schedulers,
            self.checkpoint_list,
        ]
