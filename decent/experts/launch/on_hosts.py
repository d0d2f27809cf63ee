"""Trains an ensemble on several hosts, which need no common folder.

The hosts train the common model by gossip, and merge it once. Then each takes one network after the
other. Its checkpoints are copied to this machine, so another host continues if it is lost.
"""

import hashlib
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any

import numpy as np

from decent.errors import RuntimeFault
from decent.experts.data import decoding
from decent.experts.encoding.latent_files import LATENTS, TESTS, VARIED
from decent.experts.folder.partition import FEATURES, LABELS, open_partition
from decent.experts.folder.staging import REMOVED
from decent.experts.launch.agent import ENSEMBLE, HOME, POLL_S
from decent.experts.launch.common_run import common_run
from decent.experts.launch.mirror import MESSAGE_BYTES, LocalFiles, mirror, newest_checkpoint
from decent.experts.launch.parallel import needs_training, run_folder
from decent.experts.launch.remote_host import HostLost, RemoteHost
from decent.experts.model.records import COMMON, ROUTER, SINGLE_MODELS, expert_name
from decent.experts.training.recipes import training_table
from decent.files.records import WorkerStatus
from decent.files.writing import replacing_atomically, write_atomic
from decent.inputs import toml
from decent.inputs.host_list import Host
from decent.launcher import hosts as ssh
from decent.launcher.rendezvous import RendezvousAddress
from decent.learning.shards import divide_evenly
from decent.transport.versions import OWN

WORK = "training/hosts"
"""has the job's name, and the data for hosts that lack them, until the job is done"""
NOT_FOR_TRAINING = "training", "previews", "samples.png", REMOVED, FEATURES, decoding.FILE
USED = f"{WORK}/used"
"""has a file for each host that has files of the job, with the name of their folder"""
BLOCKED = (
    "{hosts} cannot connect to {address}, where the hosts meet for the common model. Open that "
    "port, or add --rendezvous HOST:PORT with an open port of one host, or with a `decent relay`"
)


class JobOnHosts:
    """Trains what the ensemble in `folder` lacks. `tell` gets a line when something happens."""

    def __init__(
        self,
        folder: Path,
        device: str,
        on_status: Callable[[list[WorkerStatus]], object],
        tell: Callable[[str], None],
        rendezvous: str | None = None,
    ) -> None:
        self._rendezvous = rendezvous
        self._folder = folder
        self._device = device
        self._on_status = on_status
        self._tell = tell
        self._divided = open_partition(folder)
        self._living: list[RemoteHost] = []
        self._lock = threading.Lock()
        settings = self._divided.settings
        self._networks = [*map(expert_name, range(self._divided.manifest.experts)), ROUTER]
        self._statuses: dict[str, WorkerStatus] = {
            name: {"name": name, "state": "waiting", "steps": training_table(settings, name).steps}
            for name in ([COMMON] if settings.common_steps else []) + self._networks
            if needs_training(folder, name)
        }

    @property
    def _here(self) -> LocalFiles:
        return LocalFiles(self._folder)  # a new one for each copy, which holds its files

    def run(self, hosts: Sequence[Host]) -> None:
        """Raises RuntimeFault if a training fails, or if no host is left."""
        if not self._statuses:
            return
        workers = Counter[str]()
        for name, count in hosts:
            workers[name] += count
        job = self._name_job()
        started = [RemoteHost(Host(*each), f"{job}-{each[0]}") for each in workers.items()]
        self._living = [*started]
        try:
            self._at_each(self._living, self._prepare)
            while self._lacks(COMMON) and sum(each.workers for each in self._living) > 1:
                self._gossip()
            self._train_apart([COMMON])
            self._train_apart(self._networks)
            for host in [*self._living]:
                with self._surviving_loss(host):
                    host.clean_up()
                    self._here.remove(f"{USED}/{host.name}")
        finally:
            self._living = []
            for each in started:
                each.close()

    def _name_job(self) -> str:
        file = self._folder / WORK / "job"
        if not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, secrets.token_bytes(8))
        return file.read_bytes()[:8].hex()

    def _lacks(self, name: str) -> bool:
        return name in self._statuses and self._statuses[name]["state"] != "done"

    def _at_each(
        self, hosts: Sequence[RemoteHost], work: Callable[[RemoteHost, int], None]
    ) -> None:
        """Call `work` for each host with its position, all at once, and show the progress."""

        def at(host: RemoteHost, position: int) -> None:
            with self._surviving_loss(host):
                work(host, position)

        threads = ThreadPoolExecutor(len(hosts) or 1)
        futures = [threads.submit(at, host, k) for k, host in enumerate([*hosts])]
        threads.shutdown(wait=False)
        while futures:
            done, running = wait(futures, POLL_S)
            for future in done:
                future.result()
            futures = [*running]
            self._on_status([*self._statuses.values()])
        if not self._living:
            raise RuntimeFault("no host is left. Repeat the command to continue, on any hosts")

    @contextmanager
    def _surviving_loss(self, host: RemoteHost) -> Iterator[None]:
        try:
            yield
        except HostLost as error:
            with self._lock:
                if host in self._living:
                    self._living.remove(host)
                    self._tell(f"{host.name} is left out: {error}")
            host.close()

    # data

    def _prepare(self, host: RemoteHost, _: int) -> None:
        host.wait_for_agent()
        if (version := host.version()) != str(OWN):
            raise HostLost(f"it has {version}, and this machine {OWN}")
        (self._folder / USED).mkdir(exist_ok=True)
        (self._folder / USED / host.name).write_text(f"~/{HOME}/{host.job}")
        unneeded = {*self._networks, *SINGLE_MODELS, *NOT_FOR_TRAINING, LATENTS, VARIED, TESTS}
        self._tell(f"{host.name}: sending the partition")
        mirror(self._here, host, sorted({each.name for each in self._folder.iterdir()} - unneeded))
        self._send_latents(host, [])
        for name in LABELS, decoding.FILE:  # if latents are stored, no host needs the pictures
            if host.problem_with_data():
                self._tell(f"{host.name}: sending the {'labels' if name == LABELS else 'data'}")
                mirror(LocalFiles(self._folder_with(name)), host, [name])
        if problem := host.problem_with_data():
            raise HostLost(problem)

    def _send_latents(self, host: RemoteHost, rows: list[int]) -> None:
        """Send those latents of the samples `rows` that the host lacks."""
        for name in LATENTS, VARIED:
            if (self._folder / name).exists():
                stored = np.load(self._folder / name, "r")
                lacking = host.lacking_rows(name, stored.shape, rows)
                size = max(1, MESSAGE_BYTES // stored[0].nbytes)
                for some in map(list, batched(lacking, size, strict=False)):
                    host.write_rows(name, some, stored[some].tobytes())

    def _folder_with(self, name: str) -> Path:
        """Return a folder with the labels or all data, as a partition reads them from its own."""
        if (self._folder / name).exists():
            return self._folder
        path = self._folder / WORK / name
        with self._lock:
            if not path.exists():
                data = self._divided.data
                arrays: dict[str, Any] = {"labels": data.labels}
                if name != LABELS:
                    arrays |= {"x": data.x, "texts": data.texts}
                with replacing_atomically(path) as temporary, temporary.open("wb") as file:
                    np.savez(file, **{k: each for k, each in arrays.items() if each is not None})
        return path.parent

    # the common model

    def _gossip(self) -> None:
        """Train the common model on all hosts. It may be missing afterwards if one was lost."""
        hosts = [*self._living]
        workers = sum(each.workers for each in hosts)
        tables = common_run(self._divided.settings, ENSEMBLE, workers, self._device)
        self._statuses[COMMON]["steps"] = tables["steps"]
        places = [(each.name, each.workers) for each in hosts]
        identity = repr([places, self._divided.settings.to_toml()]).encode()
        out = f"common-{hashlib.sha256(identity).hexdigest()[:8]}"
        if self._fetch_common(out, workers):  # the command was interrupted just after the merge
            return
        address = RendezvousAddress.parse(self._rendezvous or ssh.new_rendezvous(hosts[0].name))
        self._check_reached(address)
        if self._living != hosts:
            return
        rendezvous = str(address._replace(name=f"{self._name_job()}-{out}"))
        token = ssh.token_for(self._rendezvous)
        samples = self._divided.manifest.training()
        shares = divide_evenly(len(samples), workers, tables["seed"])  # as `Expert.data` does

        def work(host: RemoteHost, position: int) -> None:
            first = sum(each.workers for each in hosts[:position])
            options = ["--place", f"{first}-{first + host.workers - 1}", "--rendezvous", rendezvous]
            own = np.concatenate(shares[first : first + host.workers])
            self._send_latents(host, samples[own].tolist())
            host.remove(COMMON)
            host.gossip(out, toml.dumps(tables), options, token)
            if problem := self._follow(host, COMMON, lambda: None):
                self._tell(f"{host.name}, common model: {problem}")

        self._tell(f"{workers} workers train the common model by gossip")
        self._at_each(hosts, work)
        if not self._fetch_common(out, workers) and self._living == hosts:
            raise RuntimeFault(
                f"no common model was merged from most of the {workers} workers. Mend the errors "
                "above, and repeat the command"
            )

    def _check_reached(self, address: RendezvousAddress) -> None:
        """Raise RuntimeFault unless all hosts can connect to the rendezvous."""
        blocked = []

        def connect(host: RemoteHost, _: int) -> None:
            if not host.reaches(address.host, address.port):
                blocked.append(host.name)

        hosts = [*self._living]
        self._at_each(self._living, lambda host, _: host.listen(address.port))
        self._at_each(self._living, connect)
        self._at_each(self._living, lambda host, _: host.listen(0))
        if blocked and self._living == hosts:
            names = ", ".join(sorted(blocked))
            raise RuntimeFault(BLOCKED.format(hosts=names, address=address.host_and_port))

    def _fetch_common(self, out: str, workers: int) -> bool:
        """Take the common model of the run `out`, if most of its `workers` were merged into it."""
        for host in [*self._living]:
            with self._surviving_loss(host):
                if 2 * (merged := len(host.merged_among(out))) > workers:
                    self._fetch(host, COMMON)
                    self._tell(f"the common model is merged from {merged} of {workers} workers")
                    return True
        return False

    # networks that are trained alone

    def _train_apart(self, names: Sequence[str]) -> None:
        statuses = [self._statuses[name] for name in names if self._lacks(name)]
        if not statuses:
            return
        for status in statuses:
            status["state"] = "waiting"
        if COMMON not in names:
            self._at_each(self._living, lambda host, _: mirror(self._here, host, [COMMON]))
        slots = [host for host in self._living for _ in range(host.workers)]
        self._at_each(slots, partial(self._take_turns, statuses))
        if failed := [f"{each['name']} at {each['what']}" for each in statuses if "what" in each]:
            raise RuntimeFault(
                "\n".join(["these have failed; repeat the command to continue", *failed])
            )

    def _take_turns(self, statuses: list[WorkerStatus], host: RemoteHost, slot: int) -> None:
        """Train waiting networks, and stay while that of another host may come back."""
        while host in self._living and {each["state"] for each in statuses} - {"done", "failed"}:
            with self._lock:
                status = next((each for each in statuses if each["state"] == "waiting"), None)
                if status:
                    status["state"] = "training"
            if status is None:
                time.sleep(POLL_S)
                continue
            try:
                self._train(host, slot, status["name"])
            except HostLost:
                status["state"] = "waiting"
                raise

    def _train(self, host: RemoteHost, slot: int, name: str) -> None:
        unfinished = [f"training/{name}.json", f"training/{name}"]
        checkpoints = f"training/{name}/workers/0/checkpoints"

        def copy_checkpoint() -> None:
            theirs = newest_checkpoint(host.names(checkpoints))
            if theirs > newest_checkpoint(self._here.names(checkpoints)):
                mirror(host, self._here, unfinished)

        verb = "continues" if newest_checkpoint(self._here.names(checkpoints)) else "trains"
        self._tell(f"{host.name} {verb} {name}")
        rows = self._divided.manifest.training()
        if name not in (COMMON, ROUTER):
            [rows] = np.nonzero(self._divided.manifest.clusters() == self._networks.index(name))
        self._send_latents(host, rows.tolist())
        host.remove(name)
        mirror(self._here, host, unfinished)
        host.train(name, self._device, slot)
        if problem := self._follow(host, name, copy_checkpoint):
            self._statuses[name] |= {"what": f"{host.name}: {problem}", "state": "failed"}
        else:
            self._fetch(host, name)

    def _follow(self, host: RemoteHost, name: str, meanwhile: Callable[[], None]) -> str:
        """Wait for the end of a training. Return why it has failed, or an empty text."""
        while (status := host.status(name))["state"] == "training":
            self._statuses[name] |= status
            meanwhile()
            time.sleep(POLL_S)
        return str(status.get("what", ""))

    def _fetch(self, host: RemoteHost, name: str) -> None:
        run_folder(self._folder, name).mkdir(exist_ok=True)  # so half a copy is not trained
        mirror(host, self._here, [name])
        self._here.remove(f"training/{name}")
        self._here.remove(f"training/{name}.json")
        self._statuses[name] |= {"state": "done", "step": self._statuses[name]["steps"] or 0}


def forget_hosts(folder: Path) -> list[str]:
    """Remove what a finished job has kept for its hosts. Return where files of it remain."""
    left = [f"{each.name}:{each.read_text()}" for each in sorted((folder / USED).glob("*"))]
    LocalFiles(folder).remove(WORK)
    return left
